"""Request quorums through torchft's manager, and vote on commits."""
