from tests.device import IS_CPU

collect_ignore = ["on_device"] if IS_CPU else ["test_emulated.py"]
