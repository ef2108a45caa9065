"""Send a run's metrics and alerts to external systems.

- `alerts.py`: turns incidents and findings into alerts, and passes alerts and metrics to the exporters
- `wandb_sender.py`: sends metrics and alerts to Weights & Biases
- `prometheus.py`: serves metrics to Prometheus
- `event_commands.py`: runs user commands on alerts and after checkpoints
- `alert_queue.py`: sends alerts one at a time, within a webhook's rate limit
"""
