"""Install the hooks at the startup of each Python process in the user's command.

Signal handlers are wrapped immediately. The other hooks are loaded when the script imports a module listed in
`HOOKS` or dies of an exception. Any Python 3 may run this file, including an old system interpreter, so it must avoid
newer syntax. It also imports as few modules as possible.
"""

import atexit
import os
import sys

SITE_DIR = os.path.dirname(os.path.abspath(__file__))
#: Directory that contains the `launcher` package.
PACKAGE_ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.dirname(SITE_DIR))))
#: Environment variable that holds the hooks' configuration as JSON.
HOOKS_VARIABLE = "TFT_HOOKS"
#: Maps each hook module to the imports that trigger it.
HOOKS = {
    "made_files": ("torch",),
    "torchrun_agent": ("torch.distributed.launcher.api",),
    "wandb_init": ("wandb",),
    "process_hooks": (
        "torch",
        "torch.distributed.distributed_c10d",
        "torch.distributed.checkpoint.state_dict_saver",
        "torchft.manager",
        "transformers.trainer_callback",
        "transformers.trainer_utils",
        "safetensors.torch",
    ),
}


class ImportFinder:
    """Calls hooks right after a module is imported, before the script can use it."""

    def __init__(self):
        self._pending_modules = {module for modules in HOOKS.values() for module in modules}
        self._hooks = {}

    def find_spec(self, name, path=None, target=None):
        """Return a spec whose loader also runs the module's hooks, if any are pending.

        A script may call this without importing the module.
        """
        if name not in self._pending_modules:
            return None
        others = (finder for finder in sys.meta_path if finder is not self and hasattr(finder, "find_spec"))
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in others)), None)
        if spec is not None and spec.loader is not None:
            loader = spec.loader
            loader.exec_module = lambda module: self._load(loader, module)
        return spec

    def _load(self, loader, module):
        """Execute a module, and call its hooks on its first import."""
        del loader.exec_module  # Restore the loader's original method.
        loader.exec_module(module)
        if module.__name__ not in self._pending_modules:
            return
        self._pending_modules.remove(module.__name__)
        for name, modules in HOOKS.items():
            try:
                if module.__name__ in modules:
                    self.hooks(name).on_import(module)
            except Exception as error:  # A hook error must not reach the script.
                message = "launcher: cannot install hooks for {}: {!r}\n"
                sys.stderr.write(message.format(module.__name__, error))

    def hooks(self, name):
        if name not in self._hooks:
            self._hooks[name] = import_isolated("launcher.extras.hooks." + name).create()
        return self._hooks[name]

    def at_exit(self):
        """Report an uncaught exception to the process hooks."""
        error = getattr(sys, "last_value", None)
        if error is not None:
            self.hooks("process_hooks").on_failure(error)


def import_isolated(name):
    """Import a launcher module without leaving any `launcher` module in `sys.modules`.

    The script may have its own module named `launcher`, which must not be shadowed.
    """
    script_modules = {module_name: sys.modules.pop(module_name) for module_name in launcher_module_names()}
    sys.path.insert(0, PACKAGE_ROOT)
    try:
        __import__(name)
        return sys.modules[name]
    finally:
        sys.path.remove(PACKAGE_ROOT)
        for module_name in launcher_module_names():
            del sys.modules[module_name]
        sys.modules.update(script_modules)


def launcher_module_names():
    return [name for name in sys.modules if name.partition(".")[0] == "launcher"]


def run_shadowed_sitecustomize():
    """Import the `sitecustomize` module that this file shadows, if there is one."""
    this = sys.modules.pop("sitecustomize", None)
    try:
        import sitecustomize  # noqa: F401
    except ImportError as error:
        if getattr(error, "name", None) != "sitecustomize":
            raise
    finally:
        sys.modules.setdefault("sitecustomize", this)


def is_inherited_from_other_job():
    """Return True if the hooks' configuration belongs to another Slurm job.

    This happens if a job submits another, which inherits its environment.
    """
    job = os.environ.get("SLURM_JOB_ID")
    return bool(job) and '"TFT_JOB": "' + job + '"' not in os.environ[HOOKS_VARIABLE]


if HOOKS_VARIABLE in os.environ and sys.version_info >= (3, 10) and not is_inherited_from_other_job():
    __import__("tft_signal_hook").install()
    finder = ImportFinder()
    sys.meta_path.insert(0, finder)
    atexit.register(finder.at_exit)
    os.environ.setdefault("TFT_PROGRAM", str(os.getpid()))
sys.path[:] = [path for path in sys.path if os.path.abspath(path) != SITE_DIR]
run_shadowed_sitecustomize()
