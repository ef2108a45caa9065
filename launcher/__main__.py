"""Entry point of ``python -m launcher`` and of the equivalent ``launcher`` executable."""

import sys
from pathlib import Path

#: The conventional exit code of a command that was interrupted by SIGINT.
SIGINT_EXIT_CODE = 130


def program() -> None:
    """Run the command line as the ``launcher`` executable, preferring the code of a clone in the current directory.

    Like ``python -m``, this puts the current directory first on ``sys.path``. If that directory is a clone, the
    installed package is unloaded, so that the clone's code replaces it. Neither happens if Python runs with -P.
    """
    sys.argv[0] = sys.argv[0].removesuffix("-python")  # `launcher/bin/launcher` starts it under that name.
    if not sys.flags.safe_path:
        sys.path[0] = ""
        if Path("launcher/task.py").is_file():  # In a clone, use its code instead of the installed package.
            for name in [name for name in sys.modules if name.partition(".")[0] == "launcher"]:
                del sys.modules[name]
    main()


def main() -> None:
    """Run the command line, exiting with a short message if Python is too old or a dependency is missing."""
    if sys.version_info < (3, 11):  # noqa: UP036 - an older conda environment may be active
        sys.exit(
            f"error: {sys.executable} is too old; Python 3.11 to 3.13 is required. "
            "In a clone, run `source .env/bin/activate`"
        )
    try:
        from launcher.cli import main as run

        run()
    except ModuleNotFoundError as error:
        if error.name is None or error.name.startswith("launcher"):
            raise
        sys.exit(
            f"error: {error.name} is not installed for {sys.executable}. In a clone, run `make setup`, then `source "
            f".env/bin/activate`. Otherwise, install the full package with pip (not `./control`, and without --no-deps)"
        )
    except KeyboardInterrupt:
        sys.exit(SIGINT_EXIT_CODE)


if __name__ == "__main__":
    main()
