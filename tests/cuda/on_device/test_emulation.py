"""The emulation behaves as CUDA is documented to. On a GPU, these tests check that expectation."""

import copy
import os
import threading

import pytest
import torch
from torch import nn

from tests.forked_python import ForkedPython

REFUSED = {
    "numpy": lambda device, host: device.numpy(),
    "sum": lambda device, host: device + host,
    "list": lambda device, host: torch.cat([device, host]),
    "index": lambda device, host: host[device.long()],
    "product": lambda device, host: device @ host,
    "written scalar": lambda device, host: host.sum().add_(device.sum()),
    "pinning": lambda device, host: device.pin_memory(),
    "too much memory": lambda device, host: device.new_empty(2**40),
}
SYNCHRONIZATIONS = {
    "item": (1, lambda device, host: device.sum().item()),
    "download": (1, lambda device, host: device.cpu()),
    "upload": (1, lambda device, host: host.cuda()),
    "mask": (1, lambda device, host: device[device > 0]),
    "event": (1, lambda device, host: torch.cuda.current_stream().synchronize()),
    "scalar": (0, lambda device, host: device * host.sum()),
    "pinned upload": (0, lambda device, host: host.pin_memory().cuda(non_blocking=True)),
}
TWO_DEVICES = """
import pytest, torch
torch.distributed.init_process_group("nccl")
torch.cuda.set_device(torch.distributed.get_rank())
own = torch.ones(2, device="cuda")
torch.distributed.all_reduce(own)
assert own.tolist() == [2, 2]
pytest.raises(RuntimeError, torch.distributed.all_reduce, own.cpu())
pytest.raises(RuntimeError, torch.add, own.to(0), own.to(1))
torch.nn.DataParallel(torch.nn.Linear(1, 1).to(0))(torch.ones(4, 1).to(0)).sum().backward()
"""


@pytest.fixture
def ones():
    return torch.ones(4, device="cuda")


@pytest.mark.parametrize("name", REFUSED)
def test_misuse_is_refused(name, ones):
    with pytest.raises((RuntimeError, TypeError)):
        REFUSED[name](ones, torch.ones(4))


@pytest.mark.parametrize("name", SYNCHRONIZATIONS)
def test_synchronizations_are_counted(name, ones, emulation):
    count, use = SYNCHRONIZATIONS[name]
    emulation.synchronizations = 0
    use(ones, torch.ones(4))
    assert emulation.synchronizations == count


def test_copy_in_a_stream_is_late(ones, emulation):
    host = torch.zeros(4).pin_memory()
    stream = torch.cuda.Stream()
    with torch.cuda.stream(stream):
        host.copy_(ones, non_blocking=True)
    assert not host.any()
    stream.synchronize()
    assert host.all()


def test_copies_and_files_stay_on_the_device(ones, tmp_path):
    torch.save(copy.deepcopy(ones), tmp_path / "ones.pt")
    torch.testing.assert_close(torch.load(tmp_path / "ones.pt"), ones)


def test_backward_pass_has_its_own_thread(ones):
    threads = []
    ones.requires_grad_().register_hook(lambda _: threads.append(threading.get_ident()))
    (ones * 2).sum().backward()
    assert threads[0] != threading.get_ident()


@pytest.mark.parametrize("draw", [nn.functional.dropout, torch.randn_like])
def test_device_has_its_own_generator(draw, ones):
    host = torch.get_rng_state()
    own = torch.cuda.get_rng_state()
    draw(ones)
    assert host.equal(torch.get_rng_state())
    assert not own.equal(torch.cuda.get_rng_state())


def test_forked_process_cannot_use_the_device(ones):
    pid = os.fork()
    if pid == 0:
        try:
            ones.add(1)
            os._exit(0)
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] != 0


def test_autocast_computes_in_fp16(ones):
    matrix = ones.view(2, 2).requires_grad_()
    with torch.autocast("cuda"):
        product = matrix @ matrix
        loss = (product.softmax(0) + product.log_softmax(0)).sum()
    loss.backward()
    assert (product.dtype, loss.dtype) == (torch.float16, torch.float32)


@pytest.mark.parametrize("options", [{}, {"fused": True}, {"capturable": True}], ids=str)
def test_training_ends_as_on_the_cpu(options):
    def train(device, **options):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Conv1d(2, 4, 1), nn.BatchNorm1d(4), nn.Linear(8, 8), nn.LayerNorm(8)).to(device)
        optimizer = torch.optim.AdamW(model.parameters(), eps=1e-3, **options)
        for batch in torch.randn(3, 3, 2, 8).to(device):
            model(batch).sin().sum().backward()
            optimizer.step()
        return model[2].weight.cpu()

    torch.testing.assert_close(train("cuda", **options), train("cpu"), atol=1e-4, rtol=0)


def test_two_devices_are_kept_apart():
    assert ForkedPython(["-c", TWO_DEVICES], ranks=2).wait(120) == 0
