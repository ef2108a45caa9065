"""Optional features. They import the core, and only the commands and entry points import them."""
