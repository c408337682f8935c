"""The step on a group of bands, with the compiled loops and with numpy."""

import numpy as np
import pytest

from gradientmail_core.algorithms.band_steps import Shares, StepArrays, step_bands
from gradientmail_core.algorithms.whitening import group_bands, measure_group, whiten_slab
from gradientmail_core.tensors import compiled_loops
from tests.core.algorithms.test_whitening import draw, make_layout

LAYOUT = make_layout((16, 576), (7,), (576, 16), (130, 70), (16, 40), (1030,), (192, 16), (64, 200), (300, 128))


@pytest.fixture(autouse=True, params=["compiled", "numpy"])
def loops(request, monkeypatch):
    if request.param == "numpy":
        monkeypatch.setattr(compiled_loops, "LIBRARY", None)
    elif compiled_loops.LIBRARY is None:
        pytest.skip("not compiled, or not for this processor")


def read(band, array):
    return np.concatenate(band.view_slabs(array), axis=None)


def test_the_layout_has_groups_of_several_kinds_of_bands():
    kinds = [{(band.piece.shape, band.is_tall) for band in group.bands} for group in group_bands(LAYOUT)]
    assert sorted(map(len, kinds)) == [1, 2, 2, 4]


@pytest.mark.parametrize("index", range(len(group_bands(LAYOUT))))
def test_each_band_of_a_group_has_its_own_sums_and_shares(index):
    group, (delta, earlier, parameters) = group_bands(LAYOUT)[index], draw(3, LAYOUT.size)
    delta *= np.geomspace(0.1, 10.0, LAYOUT.size, dtype=np.float32)
    new_earlier, new_parameters, white = np.full((3, LAYOUT.size), np.nan, np.float32)
    shares = [Shares(1.0 + each, 0.2 * each, 0.5 - 0.5 * each, 0.8) for each in range(len(group.bands))]

    roots, sums = measure_group(group, delta, earlier)
    arrays = StepArrays(delta, earlier, parameters, new_earlier, new_parameters)
    step_bands(group, arrays, roots, shares)

    of_bands = zip(group.bands, group.split(roots), shares, sums, strict=True)
    for band, own_roots, of, own_sums in of_bands:
        for slabs in zip(band.view_slabs(delta), band.view_slabs(white), strict=True):
            whiten_slab(band, own_roots, *slabs)
        d, e, p, w = (read(band, each).astype(float) for each in (delta, earlier, parameters, white))
        assert [*own_sums] == pytest.approx([d @ d, d @ w, e @ d, e @ e], rel=1e-3)
        expected = p - of.white * w - of.delta * d - of.earlier * e
        np.testing.assert_allclose(read(band, new_parameters), expected, atol=1e-4)
        np.testing.assert_allclose(read(band, new_earlier), 0.8 * e + w, atol=1e-4)
    written = sum(band.elements for band in group.bands)
    assert np.isfinite(new_parameters).sum() == np.isfinite(new_earlier).sum() == written
