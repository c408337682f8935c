"""The published algorithms as plain loops over all nodes. Nothing here comes from the library.

Parameters are one fp32 vector. Each function trains the ``workers`` for so many ``steps``, and returns their vectors.
"""

import numpy as np

SHAPES = {
    "embedding": (32, 32),
    **{f"blocks.{n}.{part}": shape for n in range(4) for part, shape in (("bias", (32,)), ("weight", (32, 32)))},
    "head": (32, 32),
}
NAMES = sorted(SHAPES)
ENDS = np.cumsum([np.prod(SHAPES[name]) for name in NAMES])
PLACES = {name: np.arange(end - np.prod(SHAPES[name]), end) for name, end in zip(NAMES, ENDS, strict=True)}
SIZE = int(ENDS[-1])
START = np.random.default_rng(0).standard_normal(SIZE, np.float32)


class Worker:
    """SGD with momentum on a noisy quadratic, whose minimum differs between the workers."""

    def __init__(self, number):
        self.noise = np.random.default_rng(number + 1)
        self.minimum = self.noise.standard_normal(SIZE, np.float32)
        self.velocity = np.zeros(SIZE, np.float32)
        self.tokens = 8 * (number + 1)

    def step(self, theta):
        gradient = theta - self.minimum + 0.3 * self.noise.standard_normal(SIZE, np.float32)
        self.velocity = 0.5 * self.velocity + gradient
        return theta - 0.02 * self.velocity

    def train(self, theta, steps):
        for _ in range(steps):
            theta = self.step(theta)
        return theta


class Nesterov:
    def __init__(self, lr, momentum=0.9):
        self.lr, self.momentum, self.buffer = lr, momentum, 0.0

    def step(self, theta, delta):
        self.buffer = self.momentum * self.buffer + delta
        return theta - self.lr * (delta + self.momentum * self.buffer)


def mean(vectors):
    return sum(vectors) / len(vectors)


def round_to_e3m0(values):
    """Each 32 values become zero or one of seven powers of two, of which the highest fits their largest value."""
    groups = values.reshape(-1, 32)
    highest = 2.0 ** np.ceil(np.log2(np.abs(groups).max(axis=1, keepdims=True) / 1.5))
    levels = highest[..., None] * np.array([0, *(2.0**-n for n in range(7))])
    nearest = np.abs(np.abs(groups)[..., None] - levels).argmin(axis=-1)
    return (np.sign(groups) * np.take_along_axis(levels[:, 0], nearest, axis=1)).ravel().astype(np.float32)


def round_to_bf16(values):
    bits = values.astype(np.float32).view(np.uint32)
    return ((bits + 0x7FFF + ((bits >> 16) & 1)) & 0xFFFF0000).view(np.float32)


def keep_largest(values):
    """Of each 4096 values, a 64th is kept, with the sign and the mean size of the smaller or of the larger ones."""
    sparse = np.zeros_like(values)
    for start in range(0, values.size, 4096):
        chunk = values[start : start + 4096]
        places = np.argsort(-np.abs(chunk))[: -(-chunk.size // 64)]
        sizes = np.abs(chunk[places])
        is_large = sizes > max(0.79 * (sizes**2).sum() / sizes.sum(), sizes.mean())
        for half in (places[is_large], places[~is_large]):
            if half.size:
                sparse[start + half] = np.sign(chunk[half]) * round_to_bf16(np.abs(chunk[half]).mean(keepdims=True))
    return sparse


def diloco(workers, steps, interval):
    theta, outer = START, Nesterov(0.7)
    for _ in range(steps // interval):
        theta = outer.step(theta, mean([theta - worker.train(theta, interval) for worker in workers]))
    return [theta] * len(workers)


def local_sgd(workers, steps, interval):
    theta = START
    for _ in range(steps // interval):
        theta = mean([worker.train(theta, interval) for worker in workers])
    return [theta] * len(workers)


def sparse_loco(workers, steps, interval):
    theta, errors = START, [0.0] * len(workers)
    for _ in range(steps // interval):
        errors = [0.95 * errors[m] + (theta - worker.train(theta, interval)) for m, worker in enumerate(workers)]
        sent = [keep_largest(error) for error in errors]
        errors = [error - part for error, part in zip(errors, sent, strict=True)]
        theta = theta - mean(sent)
    return [theta] * len(workers)


def _train_in_fragments(workers, steps, interval, fragments, merge, lr, mixing):
    """Fragments take turns. The result of each arrives one step after it was sent."""
    merged, thetas = START.copy(), [START.copy() for _ in workers]
    outers, sent = [Nesterov(lr) for _ in fragments], {}
    for step in range(1, steps + 1):
        thetas = [worker.step(theta) for worker, theta in zip(workers, thetas, strict=True)]
        for number, places in enumerate(fragments):
            if number in sent:
                merged[places] = outers[number].step(merged[places], merge(sent.pop(number), places))
                for theta in thetas:
                    theta[places] = mixing * theta[places] + (1 - mixing) * merged[places]
            if (step - (number + 1) * interval // len(fragments)) % interval == 0:
                sent[number] = [merged[places] - theta[places] for theta in thetas]
    return thetas


def streaming(workers, steps, interval, fragments):
    def merge(deltas, places):
        return mean([round_to_e3m0(delta) for delta in deltas])

    return _train_in_fragments(workers, steps, interval, fragments, merge, lr=0.4, mixing=0.5)


def decoupled(workers, steps, interval, fragments):
    weights = np.array([worker.tokens**2 for worker in workers], np.float32)  # all have made the same steps
    weights /= weights.sum()

    def merge(deltas, places):
        deltas = np.stack([round_to_bf16(delta) for delta in deltas])
        result = weights @ deltas
        for name in set(NAMES) - {"embedding"}:
            if (inside := np.isin(places, PLACES[name])).any():
                norms = np.linalg.norm(deltas[:, inside], axis=1)
                direction = (weights / norms) @ deltas[:, inside]
                result[inside] = (weights @ norms) * direction / np.linalg.norm(direction)
        return result

    return _train_in_fragments(workers, steps, interval, fragments, merge, lr=0.7, mixing=0.0)


def eager(workers, steps, interval, send=round_to_e3m0):
    thetas, outers = [START] * len(workers), [Nesterov(0.4) for _ in workers]
    last = [np.zeros(SIZE, np.float32)] * len(workers)
    for _ in range(steps // interval):
        deltas = [theta - worker.train(theta, interval) for worker, theta in zip(workers, thetas, strict=True)]
        delayed = mean([send(delta) if delta.any() else delta for delta in last])
        thetas = [
            outer.step(thetas[m], delayed + (deltas[m] - last[m]) / len(workers)) for m, outer in enumerate(outers)
        ]
        last = deltas
    return thetas


def factored_gossip(workers, steps, interval, mix1, mix2, mix2_on=NAMES, momentum=0.9):
    """``mix1`` and ``mix2`` return the mixing matrix of a round."""
    thetas, outer = np.stack([START] * len(workers)), Nesterov(0.7, momentum)
    places = np.concatenate([PLACES[name] for name in mix2_on])
    for round in range(steps // interval):
        deltas = thetas - np.stack([worker.train(thetas[m], interval) for m, worker in enumerate(workers)])
        deltas[:, places] = mix2(round) @ deltas[:, places]
        thetas = outer.step(mix1(round) @ thetas, deltas).astype(np.float32)
    return list(thetas)


def noloco(workers, steps, interval, pairs):
    slow, velocity = np.stack([START] * len(workers)), 0.0
    for round in range(steps // interval):
        moves = np.stack([worker.train(slow[m], interval) for m, worker in enumerate(workers)]) - slow
        velocity = 0.5 * velocity + 0.7 * pairs(round) @ moves + 0.7 * (pairs(round) @ slow - slow)
        slow = (slow + velocity).astype(np.float32)
    return list(slow)
