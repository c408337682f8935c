"""What a script does at certain values of a step counter, which jumps in a shared job."""
