"""What leaves the monitor of a run.

- `alerts.py`: which losses and findings are alerts; hands them and the metrics to all others
- `wandb_sender.py`: metrics and alerts in Weights & Biases
- `prometheus.py`: metrics for Prometheus
- `event_commands.py`: runs commands of users, for alerts and after checkpoints
- `alert_queue.py`: sends alerts one at a time, within a webhook's rate limit
"""
