"""The benchmarks judge their results correctly, and write a page that belongs in the manual."""
