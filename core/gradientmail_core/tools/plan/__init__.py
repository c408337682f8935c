"""Calculates the time and the price of a shared job, for ``gradientmail plan``. Read ``forecast.py`` first."""
