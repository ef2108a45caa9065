"""The rules that detect findings, with one module per subject. `diagnosis/findings.py` selects and runs them."""
