"""``on="gpu-2"``: the part of the launcher that runs inside the user's script.

The script trains on this computer itself. When it first joins a run, it starts the launcher of
``gradientmail run --on`` beside itself (``hosts/script_launch.py``), and that runs the same command on the hosts.

Read ``hosts.py`` first, which has the options, and then ``host_starter.py``.
"""
