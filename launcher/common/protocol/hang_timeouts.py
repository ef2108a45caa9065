"""The timeouts that a group's launcher, the guardian and the monitor share."""

#: How long ranks may show no progress while they may be compiling, loading or validating without reporting it. This
#: applies to a first step, to a pending collective within a group, and to any step of a command without torchft.
HANG_TIMEOUT_SECONDS = 300.0
#: Timeout for a group's startup. Slurm's Prolog may run checks or copy data for minutes, and the imports read from a
#: shared file system, which may hang on a single node.
GROUP_START_TIMEOUT_SECONDS = 900
#: The ``busy`` reason of a rank that retries a token file. Unlike the other reasons, it is a fault and not work for
#: which the other groups should wait.
DATA_RETRY = "data"
