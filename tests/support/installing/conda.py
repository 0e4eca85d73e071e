"""Installs conda packages into a folder: `python conda.py FOLDER SPEC...`. On failure, it prints the reason."""

import asyncio
import os
import sys
from pathlib import Path

from rattler import Gateway, VirtualPackage, install, solve


async def install_packages(folder: Path, specs: list[str]) -> None:
    downloads = folder.parent / "downloads"
    channel = os.environ.get("TESTS_CONDA_MIRROR", "conda-forge")
    gateway = Gateway(cache_dir=downloads / "index")
    records = await solve([channel], specs, gateway=gateway, virtual_packages=VirtualPackage.detect())

    size = sum(record.size or 0 for record in records)
    sys.stderr.write(f"  {len(records)} packages, {size / 2**20:.0f} MiB\n")
    await install(records, folder, cache_dir=downloads / "packages", show_progress=sys.stderr.isatty())


def main() -> int:
    try:
        asyncio.run(install_packages(Path(sys.argv[1]), sys.argv[2:]))
    except Exception as error:  # py-rattler's errors have no common base class
        sys.stdout.write(f"{error}\n")
        sys.stdout.flush()
        return 1
    return 0


if __name__ == "__main__":
    os._exit(main())  # py-rattler's threads can crash the interpreter while it shuts down
