"""Models and scripts that the benchmarks train."""
