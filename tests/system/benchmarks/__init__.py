"""The benchmarks check the effects of the main job, and write a page that reports their results faithfully."""
