"""What the commands print: results, prompts, progress, tables, times and errors."""
