"""Code that the benchmark programs share: clusters, compared systems, injected failures and simulators."""
