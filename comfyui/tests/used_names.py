# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds every name of ComfyUI that a source file uses, whether it is public or private.

It follows imports, assignments, sys.modules, importlib, getattr and dotted strings. An instance has no type in the
pack's source, so its class is taken from the name of the variable or attribute that holds it.
"""

import ast
import re

# ComfyUI's top-level modules, and its library for dynamic VRAM.
PACKAGES = {
    *("app", "comfy", "comfy_aimdo", "comfy_api", "comfy_execution", "comfy_extras", "comfyui_version", "cuda_malloc"),
    *("execution", "folder_paths", "hook_breaker_ac10a0", "latent_preview", "main", "node_helpers", "nodes"),
    *("protocol", "server", "utils"),
}
# Maps the name of a variable or attribute, without leading underscores, to the class of ComfyUI that it holds.
CLASSES_BY_VARIABLE = {
    "server": "server.PromptServer",
    "prompt_server": "server.PromptServer",
    "prompt_queue": "execution.PromptQueue",
    "caches": "execution.CacheSet",
    "cache_key_set": "comfy_execution.caching.CacheKeySet",
    "execution_list": "comfy_execution.graph.ExecutionList",
    "is_changed_cache": "execution.IsChangedCache",
    "dynprompt": "comfy_execution.graph.DynamicPrompt",
}
# Other parts of the pack use these names for their own objects.
CLASSES_BY_VARIABLE_OF_SWITCH = {
    "executor": "execution.PromptExecutor",
    "queue": "execution.PromptQueue",
    "cache": "comfy_execution.caching.BasicCache",
    "args": "comfy.cli_args.args",
}
# Maps a name of ComfyUI to the class of its value.
CLASSES_BY_NAME = {
    "server.PromptServer.instance": "server.PromptServer",
    "execution.CacheSet.outputs": "comfy_execution.caching.BasicCache",
    "comfy.patcher_extension.WrapperExecutor.class_obj": "comfy.samplers.CFGGuider",
}
# Maps an attribute that only one class has to that class, whatever the variable is called.
CLASSES_BY_ATTRIBUTE = {"class_obj": "comfy.patcher_extension.WrapperExecutor"}
FILE_NAMES = ("comfy.settings.json",)
MODULE_LOOKUPS = ("sys.modules.get", "importlib.import_module", "import_module")
ATTRIBUTE_LOOKUPS = ("getattr", "hasattr", "setattr")
# A string that names a function or a method. The modules of single model families are only compared with.
DOTTED_TEXT = re.compile(r"comfy(?!\.ldm\.)(\.\w+){2,}")
CLASS_NAME = re.compile(r"[A-Z][a-z]\w*")


class Resolver:
    """Resolves the expressions of one file to dotted names of ComfyUI."""

    def __init__(self, source, is_switch):
        self._scopes = dict(_list_scopes(ast.parse(source), (None,)))
        self.nodes = list(self._scopes)
        self._classes = {**CLASSES_BY_VARIABLE, **(CLASSES_BY_VARIABLE_OF_SWITCH if is_switch else {})}
        self._texts = {}  # the string constants, by variable
        self._variables = {}  # the dotted names, by scope and variable; "" for an import from elsewhere
        self._own_fields = set(_list_fields(self.nodes))
        for node in self.nodes:
            self._note_imports(node)
        for node in self.nodes:
            self._note_assignment(node)

    def _note_imports(self, node):
        for variable, name in list_imports(node):
            self._variables[self._scopes[node][0], variable] = _keep_comfyui(name)

    def _note_assignment(self, node):
        if not isinstance(node, (ast.Assign, ast.AnnAssign, ast.NamedExpr)):
            return
        target = node.targets[0] if isinstance(node, ast.Assign) else node.target
        for variable, value in zip(getattr(target, "elts", [target]), getattr(node.value, "elts", [node.value])):
            if not isinstance(variable, ast.Name):
                continue
            if text := self._read_text(value):
                self._texts[variable.id] = text
            elif name := self.resolve_owner(value):
                self._variables.setdefault((self._scopes[node][0], variable.id), name)

    def _read_text(self, node):
        if isinstance(node, ast.Name):
            return self._texts.get(node.id, "")
        return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""

    def resolve(self, node):
        """Returns the dotted name that an expression looks up, or "" if it is not ComfyUI's."""
        if isinstance(node, ast.Constant) and DOTTED_TEXT.fullmatch(self._read_text(node)):
            return "" if node.value in FILE_NAMES else node.value
        if isinstance(node, ast.Subscript) and ast.unparse(node.value) == "sys.modules":
            return _keep_comfyui(self._read_text(node.slice))
        if isinstance(node, ast.Call) and node.args and ast.unparse(node.func) in MODULE_LOOKUPS:
            return _keep_comfyui(self._read_text(node.args[0]))
        owner_node, attribute = self._split_lookup(node)
        if not attribute or attribute.startswith(("__", "distorch_")):
            return ""
        owner = CLASSES_BY_ATTRIBUTE.get(attribute) or self.resolve_owner(owner_node)
        is_own = attribute in self._own_fields and owner in CLASSES_BY_VARIABLE_OF_SWITCH.values()
        return f"{owner}.{attribute}" if owner and not is_own else ""

    def _split_lookup(self, node):
        """Returns the owner's expression and the attribute's name, or None and "" for another kind of expression."""
        if isinstance(node, ast.Attribute):
            return node.value, node.attr
        if isinstance(node, ast.Call) and len(node.args) > 1 and ast.unparse(node.func) in ATTRIBUTE_LOOKUPS:
            return node.args[0], self._read_text(node.args[1])
        return None, ""

    def resolve_owner(self, node):
        """Returns the dotted name under which the table lists the attributes of an expression's value."""
        if isinstance(node, ast.Name):
            keys = [(scope, node.id) for scope in self._scopes[node] if (scope, node.id) in self._variables]
            return self._variables[keys[0]] if keys else self._classes.get(node.id.lstrip("_"), "")
        name = self.resolve(node)
        attribute = self._split_lookup(node)[1].lstrip("_")
        if name and self._classes.get(attribute) in (None, name):
            return CLASSES_BY_NAME.get(name, name)
        return self._classes.get(attribute, "")


def list_imports(node):
    """Returns the variables that a statement imports, with their dotted names. A relative import has the name ""."""
    if isinstance(node, ast.Import):
        return [(a.asname, a.name) if a.asname else (a.name.partition(".")[0],) * 2 for a in node.names]
    if isinstance(node, ast.ImportFrom):
        return [(a.asname or a.name, "" if node.level else f"{node.module}.{a.name}") for a in node.names]
    return []


def _list_scopes(node, scopes):
    """Yields each node with its enclosing functions, the innermost first. None stands for the module."""
    yield node, scopes
    inner = (node, *scopes) if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)) else scopes
    for child in ast.iter_child_nodes(node):
        yield from _list_scopes(child, inner)


def _list_fields(nodes):
    """Yields the annotated fields of a file's classes. A variable such as queue may hold one of these classes."""
    for node in nodes:
        if isinstance(node, ast.ClassDef):
            yield from (ast.unparse(field.target) for field in node.body if isinstance(field, ast.AnnAssign))


def _keep_comfyui(name):
    return name if name.partition(".")[0] in PACKAGES else ""


def find_used(source, is_switch):
    """Returns the dotted names of ComfyUI that a source text uses."""
    resolver = Resolver(source, is_switch)
    names = {resolver.resolve(node) for node in resolver.nodes}
    names |= {_keep_comfyui(name) for node in resolver.nodes for _, name in list_imports(node)}
    return names - {""}


def find_unlisted(used, entries):
    """Returns the used names that the entries lack.

    An entry covers its module and class. An entry of a value also covers the value's own attributes, such as the
    methods of a dictionary.
    """
    listed = {entry.name for entry in entries}
    owners = {name.rsplit(".", depth)[0] for name in listed for depth in range(1, name.count(".") + 1)}
    values = tuple(f"{name}." for name in listed - owners if not CLASS_NAME.fullmatch(name.rpartition(".")[2]))
    return {name for name in used - listed - owners if not name.startswith(values)}
