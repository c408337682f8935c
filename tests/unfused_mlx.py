"""Keeps MLX from calling a C++ compiler for each fused kernel, which takes longer than a test's training.

Unlike with ``MLX_DISABLE_COMPILE``, a step is still traced once and then replayed, so it keeps stale values as a user's
would. ``mx.enable_compile()`` brings the kernels back.
"""

import contextlib
import ctypes
import os
import sysconfig

SET_MODE = "_ZN3mlx4core16set_compile_modeENS0_11CompileModeE"  # Python's module lacks this function
NO_FUSE = 2

_set_mode = None
with contextlib.suppress(OSError, AttributeError):  # then the tests only take longer
    _set_mode = ctypes.CDLL(f"{sysconfig.get_path('platlib')}/mlx/lib/libmlx.so")[SET_MODE]


def stop_fusing():
    if _set_mode is not None and "MLX_DISABLE_COMPILE" not in os.environ:
        _set_mode(NO_FUSE)
