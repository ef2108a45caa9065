"""Read documents from text, JSON, CSV, Parquet and Arrow files, and reject other formats."""
