# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the names that the pack replaces or uses privately, for a comparison with its table."""

import ast
import importlib
import os
import re
import sys
import types

import signatures

ENTRIES = signatures.load("table").ENTRIES
PACKAGES = {entry.package for entry in ENTRIES}
LAYER = "torch.nn.modules.module.Module"
PRIVATE = re.compile(r"_[A-Za-z]\w*")
NOT_OF_LIBRARIES = {
    *("_replace", "_asdict", "_fields", "_exit", "_getframe", "_handle", "_target", "_weakrefset"),  # Python's own
    *("_collections_abc", "_lru_cache_wrapper", "_errno"),  # The last one belongs to Windows' C runtime.
    # These are affixes and file keys.
    *("_function", "_hooks", "_transpose", "_torchdynamo", "_K", "_XS", "_quantization_metadata"),
}


def list_names(*uses):
    return {entry.name for entry in ENTRIES if not uses or entry.use.name in uses}


def find_in_sources(sources):
    """Returns the unlisted names in the source texts of a pack. Private names that it defines are its own."""
    trees = [list(ast.walk(ast.parse(source))) for source in sources]
    listed, replaced = list_names(), list_names("REPLACED")
    prefixes = {".".join(parts[: i + 1]) for parts in (name.split(".") for name in listed) for i in range(len(parts))}
    known = {part for name in listed for part in name.split(".")} | NOT_OF_LIBRARIES
    known |= {_find_definition(node) for nodes in trees for node in nodes}
    found = set()
    for nodes in trees:
        aliases = _find_aliases(nodes)
        fragments = {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
        for node in nodes:
            path = _find_path(node, aliases)
            if isinstance(node, ast.Attribute) and path:
                is_store = not isinstance(node.ctx, ast.Load)
                if (is_store and path not in replaced) or (PRIVATE.fullmatch(node.attr) and path not in prefixes):
                    found.add(path)
            elif (
                isinstance(node, ast.Call) and ast.unparse(node.func) == "setattr" and _find_path(node.args[0], aliases)
            ):
                found.add(ast.unparse(node))
            elif node not in fragments:
                found |= {word for word in _list_words(node) if PRIVATE.fullmatch(word)} - known
    return found


def _find_definition(node):
    if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
        return node.name
    if isinstance(node, (ast.Name, ast.Attribute)) and isinstance(node.ctx, ast.Store):
        return ast.unparse(node).removeprefix("self.")
    return None


def _list_words(node):
    if isinstance(node, (ast.Import, ast.ImportFrom)):
        return re.findall(r"\w+", ast.unparse(node))
    return (
        [node.attr] if isinstance(node, ast.Attribute) else [str(node.value)] if isinstance(node, ast.Constant) else []
    )


def _find_aliases(nodes):
    """Returns the variables of a file that stand for a library's modules and classes."""
    aliases = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            aliases.update((a.asname, a.name) if a.asname else [a.name.partition(".")[0]] * 2 for a in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            aliases.update((a.asname or a.name, f"{node.module}.{a.name}") for a in node.names)
        elif isinstance(node, (ast.Assign, ast.AnnAssign)):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            for name, value in zip(getattr(target, "elts", [target]), getattr(node.value, "elts", [node.value])):
                if isinstance(name, ast.Name) and (path := _find_path(value, aliases)):
                    aliases[name.id] = path
    return aliases


def _find_path(node, aliases):
    """Returns the dotted name of an expression, or "" if it does not belong to a library."""
    if isinstance(node, ast.Attribute) and (owner := _find_path(node.value, aliases)):
        return f"{owner}.{node.attr}".replace("torch.nn.Module", "torch.nn.modules.module.Module")
    path = aliases.get(node.id, "") if isinstance(node, ast.Name) else ""
    return path if path.partition(".")[0] in PACKAGES else ""


def install_replacements(pack):
    """Installs what the pack otherwise replaces at the first use of a feature."""
    for name in (
        "split_model.recording.loading",
        "split_model.weights.exporting",
        "split_model.deferred.windows",
        "split_model.deferred.loops",
        "split_model.sampling.local_layers",
        "split_model.weights.module_copies",
    ):
        module = importlib.import_module(f"{pack.__name__}.{name}")
        (getattr(module, "install", None) or module._install)()


def find_replaced(pack):
    """Returns the names of the libraries that hold the pack's code now, without copies that modules have imported."""
    found, folder = {}, os.path.dirname(pack.__file__)
    for prefix, scope in _list_scopes(lambda name: name.partition(".")[0] in PACKAGES):
        for name, value in list(vars(scope).items()):
            is_function = type(value) is types.FunctionType
            file = value.__code__.co_filename if is_function else ""
            is_source = file.startswith(folder + os.sep) and not file.startswith(os.path.join(folder, "tests"))
            if is_source and name == "__setattr__" and is_layer_subclass(scope):
                continue  # see find_overridden
            if is_source or type(value) is pack.split_model.recording.overrides._Flag:
                found.setdefault(id(value), set()).add(f"{prefix}.{name}")
    return {name for names in found.values() for name in names & list_names("REPLACED") or names}


def is_layer_subclass(scope):
    return isinstance(scope, type) and any(f"{base.__module__}.{base.__name__}" == LAYER for base in scope.__mro__[1:])


def find_overridden(pack):
    """Returns the libraries' methods that the pack's classes override. Those of PyTorch count only if private."""
    found = {f"{LAYER}.__setattr__"}  # entries.py overrides it in the class of each model that it meets
    for _, cls in _list_scopes(lambda name: name.startswith(f"{pack.__name__}.")):
        for base in getattr(cls, "__mro__", ()):
            if (package := base.__module__.partition(".")[0]) in PACKAGES:
                names = [name for name in vars(cls).keys() & vars(base) if not name.startswith(("__", "_abc_"))]
                found |= {f"{base.__module__}.{base.__name__}.{n}" for n in names if package != "torch" or n[0] == "_"}
    return found


def _list_scopes(is_wanted):
    for name, module in list(sys.modules.items()):
        if is_wanted(name) and type(module) is types.ModuleType:
            yield name, module
            classes = [v for v in vars(module).values() if issubclass(type(v), type) and v.__module__ == name]
            yield from ((f"{name}.{cls.__name__}", cls) for cls in classes)
