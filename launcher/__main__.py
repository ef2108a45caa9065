"""Entry point of ``python -m launcher`` and of the equivalent ``launcher`` executable."""

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

#: The conventional exit code of a command that was interrupted by SIGINT.
SIGINT_EXIT_CODE = 130
#: A file by which a clone is recognized.
CLONE_MARKER = "launcher/task.py"


def program() -> None:
    """Run the ``launcher`` executable, preferring the user's clone in the current directory.

    Only the clone's ``launcher`` package is imported, never another file of the directory. With -P, the installed
    package always runs.
    """
    sys.argv[0] = sys.argv[0].removesuffix("-python")  # `launcher/bin/launcher` starts it under that name.
    if not sys.flags.safe_path and is_other_clone():
        if all(os.stat(path).st_uid == os.geteuid() for path in (os.curdir, "launcher", CLONE_MARKER)):
            load_clone()
        else:
            print(f"{os.getcwd()} is another user's clone, so the installed kit runs instead", file=sys.stderr)
    main()


def is_other_clone() -> bool:
    return os.path.isfile(CLONE_MARKER) and not os.path.samefile("launcher", os.path.dirname(__file__))


def load_clone() -> None:
    """Replace the imported ``launcher`` package with the one in the current directory."""
    spec = PathFinder.find_spec("launcher", [os.getcwd()])
    assert spec is not None
    assert spec.loader is not None
    for name in [name for name in sys.modules if name.partition(".")[0] == "launcher"]:
        del sys.modules[name]
    sys.modules["launcher"] = package = module_from_spec(spec)
    spec.loader.exec_module(package)


def main() -> None:
    if sys.version_info < (3, 11):  # noqa: UP036 - an older conda environment may be active
        sys.exit(f"error: {sys.executable} is older than Python 3.11. In a clone, run `source .env/bin/activate`")
    try:
        from launcher.cli.main import main as run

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
