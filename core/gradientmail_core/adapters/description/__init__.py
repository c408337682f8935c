"""What nodes compare when they join: configurations, frozen parameters, schedules and held-out data."""
