"""``python -m launcher``, and the program ``launcher``, which is the same."""

import sys
from pathlib import Path

#: Exit code, as of a command that SIGINT ends.
SIGINT_EXIT_CODE = 130


def program() -> None:
    """The program ``launcher``. It finds the modules that ``python -m launcher`` finds: first those in this folder."""
    sys.argv[0] = sys.argv[0].removesuffix("-python")  # `launcher/bin/launcher` starts it under that name.
    if not sys.flags.safe_path:
        sys.path[0] = ""
        if Path("launcher/task.py").is_file():  # a clone: its own code, and not that of the environment
            for name in [name for name in sys.modules if name.partition(".")[0] == "launcher"]:
                del sys.modules[name]
    main()


def main() -> None:
    """Run the command line."""
    if sys.version_info < (3, 11):  # noqa: UP036 - an environment of conda may be active
        sys.exit(
            f"error: {sys.executable} is too old: Python 3.11 to 3.13 is needed. In a clone: `source .env/bin/activate`"
        )
    try:
        from launcher.cli import main as run

        run()
    except ModuleNotFoundError as error:
        if error.name is None or error.name.startswith("launcher"):
            raise
        sys.exit(
            f"error: {error.name} is not installed for {sys.executable}. In a clone: `make setup`, then `source "
            f".env/bin/activate`. Elsewhere: install the whole kit with pip: not `./control`, and without --no-deps"
        )
    except KeyboardInterrupt:
        sys.exit(SIGINT_EXIT_CODE)


if __name__ == "__main__":
    main()
