"""The part of ``gradientmail run`` that gives Accelerate loops their lines. It needs only Python 3.11."""
