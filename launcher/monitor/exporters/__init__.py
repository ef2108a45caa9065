"""Send a run's metrics and alerts to external systems."""
