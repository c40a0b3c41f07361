# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Finds the node classes of other packs that may have state, so that a farm runs their prompts on one worker.

The farm must know that before a prompt runs, so this reads the packs' source and runs no node. Names are matched
within one pack, whatever their module, which errs towards state. docs/reference/farm.md has the rule.

node_outputs/variables cannot decide this. It reports what one run has done, which suffices only because ComfyUI checks
each run at its turn and repeats its assignments. Workers deliver their results without waiting for earlier prompts.
"""

from __future__ import annotations

import ast
import collections
import contextlib
import copy
import dataclasses
import os
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, TypedDict

MUTATORS = frozenset(
    "add append appendleft clear discard extend insert pop popitem popleft put remove setdefault update".split()
)
CONTAINERS = frozenset("Counter OrderedDict Queue defaultdict deque dict list set".split())
# The results of these functions change when they are used: caches of a function, iterators and random generators.
STATE_MAKERS = frozenset("Generator Random RandomState cache cached count cycle default_rng iter lru_cache".split())
LOG_NAME = re.compile(r"print|_?log(ger|ging|_.*)?")
# Attributes of ComfyUI's server and of sys, which packs change to queue a prompt or to import a module.
HOST_ATTRIBUTES = frozenset("client_id instance last_node_id modules number path prompt_queue".split())
FINGERPRINTS = ("IS_CHANGED", "fingerprint_inputs")
CLASS_TABLE = "NODE_CLASS_MAPPINGS"  # A node that uses this name means ComfyUI's table, and not its pack's.
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Report(TypedDict):
    cause: str  # Completes "The class may have state, because". It is empty if the class has none.
    explained_by_file: bool  # The cause does not apply to a node whose prompt supplies a file.
    only_with: list[str]  # If it has optional inputs, the cause applies only to a node that sets one of them.


@dataclasses.dataclass
class Usage:
    """The names that a function uses, apart from its local variables."""

    source: tuple[ast.FunctionDef | ast.AsyncFunctionDef, set[str]]  # the arguments of read_usage
    names: set[str] = dataclasses.field(default_factory=set)
    members: set[str] = dataclasses.field(default_factory=set)  # of self or cls
    changed_names: set[str] = dataclasses.field(default_factory=set)
    changed_members: set[str] = dataclasses.field(default_factory=set)
    changed_contents: set[str] = dataclasses.field(default_factory=set)  # members that are changed in place
    changed_defaults: set[str] = dataclasses.field(default_factory=set)  # parameters whose default value it changes
    has_closure_state: bool = False  # An inner function changes one of its local variables.
    has_ui: bool = False  # It may return an output for ComfyUI's page.
    only_logs: bool = False  # It writes to a log, and returns nothing.


def _split_chain(node: ast.AST) -> list[str]:
    """Returns ["a", "b", "c"] for a.b[0].c, and an empty list for an expression that starts with no name."""
    chain: list[str] = []
    while isinstance(node, (ast.Attribute, ast.Subscript)):
        chain[:0] = [node.attr] if isinstance(node, ast.Attribute) else []
        node = node.value
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in ("super", "type"):
        return ["self", *chain]
    return [node.id, *chain] if isinstance(node, ast.Name) else []


def _find_changed(node: ast.AST) -> list[str]:
    """Returns the chain of the variable that an expression changes, or an empty list."""
    if isinstance(node, (ast.Name, ast.Attribute, ast.Subscript)) and not isinstance(node.ctx, ast.Load):
        return _split_chain(node)
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in MUTATORS:
        return _split_chain(node.func.value)
    if isinstance(node, ast.Call) and node.args and _split_chain(node.func) in (["next"], ["setattr"]):
        return _split_chain(node.args[0])
    return []


def _list_locals(function: ast.AST) -> set[str]:
    """Returns the local variables of a function and of its inner functions."""
    nodes = list(ast.walk(function))
    local = {node.arg for node in nodes if isinstance(node, ast.arg)}
    local |= {node.id for node in nodes if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load)}
    return local - {name for node in nodes if isinstance(node, ast.Global) for name in node.names}


def _changes_enclosed(inner: ast.AST, enclosed: set[str]) -> bool:
    """Returns whether an inner function changes itself or a variable of the enclosing function."""
    outer = (enclosed | {getattr(inner, "name", "")}) - _list_locals(inner)
    return any(isinstance(node, ast.Nonlocal) or outer & set(_find_changed(node)[:1]) for node in ast.walk(inner))


def _list_defaults(arguments: ast.arguments) -> dict[str, ast.expr]:
    positional = zip(reversed(arguments.posonlyargs + arguments.args), reversed(arguments.defaults), strict=False)
    pairs = (*positional, *zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True))
    return {arg.arg: default for arg, default in pairs if default}


def read_usage(function: ast.FunctionDef | ast.AsyncFunctionDef, modules: set[str]) -> Usage:
    """modules has the names of `import` statements, whose functions, such as os.remove, change no variable."""
    nodes = [node for statement in function.body for node in ast.walk(statement)]
    local = _list_locals(function)
    mutable = {name for name, value in _list_defaults(function.args).items() if not isinstance(value, ast.Constant)}
    own = {"self", "cls", *(arg.arg for arg in function.args.args[:1] if arg.arg == "s")}
    aliases = {
        target.id: _split_chain(node.value)
        for node in nodes
        if isinstance(node, ast.Assign)
        for target in node.targets
        if isinstance(target, ast.Name) and target.id in local
    }
    usage = Usage((function, modules))
    for node in nodes:
        if isinstance(node, (ast.Name, ast.Attribute)) and (chain := _split_chain(node)):
            usage.members.update(chain[1:] if chain[0] in own else ())
            usage.names.update(() if chain[0] in local or chain[0] in own else chain)
        if changed := _find_changed(node):
            if not isinstance(node, ast.Name):
                changed[:1] = aliases.get(changed[0]) or changed[:1]
            is_function = isinstance(node, ast.Call) and len(changed) == 1 and changed[0] in modules
            is_hosts = changed[-1] in HOST_ATTRIBUTES and not isinstance(node, ast.Name)
            if changed[0] in own and not isinstance(node, ast.Name):
                member = [name for name in changed[1:] if name != "__class__"][:1] or ["__dict__"]  # as by setattr
                usage.members.update(member)
                usage.changed_members.update(member)
                usage.changed_contents.update(() if isinstance(node, ast.Attribute) else member)
            elif changed[0] in mutable and not isinstance(node, ast.Name):
                usage.changed_defaults.add(changed[0])
            elif changed[0] not in local and not is_function and not is_hosts:
                usage.changed_names.add(changed[-1])
        usage.has_closure_state |= isinstance(node, (ast.Lambda, *FUNCTIONS)) and _changes_enclosed(node, local)
        word = node.value if isinstance(node, ast.Constant) else getattr(node, "arg", getattr(node, "attr", None))
        usage.has_ui |= word in ("ui", "save_images")
    has_result = any(isinstance(node, (ast.Return, ast.Yield)) and node.value for node in nodes)
    usage.only_logs = not has_result and any(map(LOG_NAME.fullmatch, usage.names))
    return usage


def _find_guard(test: ast.expr) -> str:
    """Returns x for a condition that is false if x is None, such as `x is not None and y`, and otherwise ""."""
    if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And):
        return _find_guard(test.values[0])
    if isinstance(test, ast.Compare) and ast.unparse(test) == ast.unparse(test.left) + " is not None":
        return _find_guard(test.left)
    return test.id if isinstance(test, ast.Name) else ""


def omit_branches(usage: Usage, optional: set[str]) -> tuple[Usage, set[str]]:
    """Returns a function's usage without the branches that need an optional parameter, and those parameters."""
    function, omitted = copy.deepcopy(usage.source[0]), set()
    absent = optional & {name for name, value in _list_defaults(function.args).items() if ast.unparse(value) == "None"}
    absent -= {node.id for node in ast.walk(function) if isinstance(node, ast.Name) and _find_changed(node)}
    for node in ast.walk(function):
        if isinstance(node, ast.If) and _find_guard(node.test) in absent:
            omitted.add(_find_guard(node.test))
            node.body = [ast.Pass()]
    return read_usage(function, usage.source[1]), omitted


def _is_empty_container(value: ast.AST | None) -> bool:
    if isinstance(value, ast.Call):
        kind = "".join(_split_chain(value.func)[-1:])
        return kind in CONTAINERS and (kind not in ("dict", "list", "set") or not (value.args or value.keywords))
    return isinstance(value, ast.Dict) and not value.keys or isinstance(value, ast.List) and not value.elts


def _name_callee(value: ast.expr) -> list[str]:
    """Returns ["f"] for m.f, f() and f()(), and an empty list if an expression has no such name."""
    return _name_callee(value.func) if isinstance(value, ast.Call) else _split_chain(value)[-1:]


def _list_makers(node: ast.AST) -> Iterator[tuple[str, list[str]]]:
    """Yields each name that a statement defines, with the functions, classes or decorators that make its value."""
    if isinstance(node, FUNCTIONS):
        yield node.name, [name for decorator in node.decorator_list for name in _name_callee(decorator)]
    for name, value in _list_assignments(node):
        yield name, [maker for call in ast.walk(value) if isinstance(call, ast.Call) for maker in _name_callee(call)]


def _list_statements(parent: ast.AST) -> Iterator[ast.AST]:
    """Yields the statements of a module or a class, also those inside `if` and `try`."""
    for child in ast.iter_child_nodes(parent):
        if not isinstance(child, ast.expr):
            yield child
            if not isinstance(child, (ast.ClassDef, *FUNCTIONS)):
                yield from _list_statements(child)


class Pack:
    """The definitions of one pack, by name."""

    def __init__(self, sources: Iterable[bytes]) -> None:
        self.functions: dict[str, list[Usage]] = collections.defaultdict(list)
        self.classes: dict[str, list[tuple[str, Usage]]] = collections.defaultdict(list)  # their methods
        self.references: dict[str, set[str]] = collections.defaultdict(set)  # the names in a definition
        self.variables: set[str] = set()  # Code may change them after the import.
        self.class_variables: dict[str, set[str]] = collections.defaultdict(set)  # Methods may change them.
        # See _list_makers. They are by class and name, and the class of a global variable is "".
        self._makers: dict[tuple[str, str], list[str]] = collections.defaultdict(list)
        self._containers: dict[str, set[str]] = collections.defaultdict(set)  # a class's attributes that start empty
        self._affecting: set[str] = set()  # The other names only decide whether a message is logged again.
        for source in sources:
            with contextlib.suppress(SyntaxError, ValueError, RecursionError):  # Python cannot import it either.
                self._add_module(ast.parse(source))
        self.variables &= self._affecting - {CLASS_TABLE}
        self.references.pop(CLASS_TABLE, None)

    def _add_module(self, tree: ast.Module) -> None:
        imports = [node for node in ast.walk(tree) if isinstance(node, (ast.Import, ast.ImportFrom))]
        modules = {a.asname or a.name for node in imports if isinstance(node, ast.Import) for a in node.names}
        for alias in (alias for node in imports for alias in node.names if alias.asname):
            self.references[str(alias.asname)].add(alias.name)
        statements = list(_list_statements(tree))
        code = (node for each in statements if isinstance(each, (ast.Expr, ast.Assign)) for node in ast.walk(each))
        filled = {name for node in code if not isinstance(node, ast.Name) for name in _find_changed(node)}
        for node in statements:
            if isinstance(node, FUNCTIONS):
                self.functions[node.name].append(self._add_function(node, modules))
            elif isinstance(node, ast.ClassDef):
                self._add_class(node, modules)
            for name, value in _list_assignments(node):
                self.references[name].update(n.id for n in ast.walk(value) if isinstance(n, ast.Name))
                self.references[name].update(n.attr for n in ast.walk(value) if isinstance(n, ast.Attribute))
                self.variables.update([name] if _is_empty_container(value) and name not in filled else ())
            for name, makers in _list_makers(node):
                self._makers["", name] += makers

    def _add_function(self, node: ast.FunctionDef | ast.AsyncFunctionDef, modules: set[str]) -> Usage:
        usage = read_usage(node, modules)
        self.variables |= usage.changed_names
        self._affecting.update(() if usage.only_logs else usage.names)
        return usage

    def _add_class(self, node: ast.ClassDef, modules: set[str]) -> None:
        self.references[node.name].update(name for base in node.bases for name in _split_chain(base)[-1:])
        methods, statements = self.classes[node.name], list(_list_statements(node))
        attributes = {name for child in statements for name, _ in _list_assignments(child)}
        if any(_split_chain(base)[:1] in (["comfy"], ["nn"], ["torch"]) for base in node.bases):
            attributes.clear()  # The attributes of a model describe that model.
        constructors = (child for child in statements if isinstance(child, FUNCTIONS) and child.name == "__init__")
        for child in (*statements, *(each for constructor in constructors for each in _list_statements(constructor))):
            for name, makers in _list_makers(child):
                self._makers[node.name, name] += makers
            for name, value in _list_assignments(child):
                self._containers[node.name].update([name] if _is_empty_container(value) else ())
        for child in statements:
            if isinstance(child, FUNCTIONS):
                usage = self._add_function(child, modules)
                methods.append((child.name, usage))
                is_classmethod = any(_split_chain(decorator) == ["classmethod"] for decorator in child.decorator_list)
                self.class_variables[node.name] |= usage.changed_members if is_classmethod else set()
                self.class_variables[node.name] |= usage.changed_contents & attributes

    def omit_optional_code(self, name: str, function: str, optional: set[str]) -> tuple[Pack, set[str]]:
        """Returns a copy in which omit_branches has reduced one method of a class, and the parameters concerned."""
        reduced, methods, inputs = copy.copy(self), [], set()
        for method, usage in self.classes[name]:
            if method == function:
                usage, omitted = omit_branches(usage, optional)
                inputs |= omitted
            methods.append((method, usage))
        reduced.classes = {**self.classes, name: methods}
        return reduced, inputs

    def list_changed_members(self, classes: Iterable[str]) -> set[str]:
        """Returns the attributes that the classes' methods may change after the construction of an object."""
        found: set[str] = set()
        for name in classes:
            found |= self.class_variables.get(name, set()) | self._containers.get(name, set())
            found.update(*(use.changed_members for method, use in self.classes.get(name, ()) if method != "__init__"))
        return found

    def list_reachable(self, classes: list[str], entries: Iterable[str]) -> tuple[set[str], set[str], bool]:
        """Returns the names and own members that some methods of a class may use, and whether they return a ui."""
        names: set[str] = set()
        members: set[str] = set()
        has_ui, pending = False, [(name, True) for name in entries]
        while pending:
            name, is_member = pending.pop()
            if name in (seen := members if is_member else names):
                continue
            seen.add(name)
            if is_member:
                usages = [use for each in classes for method, use in self.classes.get(each, ()) if method == name]
                pending += [(member, True) for use in usages for member in use.members]
            else:
                usages = [*self.functions.get(name, ()), *(use for _, use in self.classes.get(name, ()))]
                pending += [(other, False) for other in self.references.get(name, ())]
            pending += [(other, False) for use in usages for other in use.names]
            has_ui |= any(use.has_ui for use in usages)
        return names, members, has_ui

    def find_variable(self, classes: list[str], names: set[str], members: set[str]) -> str:
        """Returns a variable among the names and members whose value may outlast a prompt, or ""."""
        found = names & self.variables | members & self.list_changed_members(classes)
        used = [("", name) for name in names] + [(each, name) for each in classes for name in members]
        found.update(name for owner, name in used if any(map(self._makes_state, self._makers.get((owner, name), ()))))
        found.update(*(self.class_variables.get(name, ()) for name in names))
        usages = [use for name in names for use in self.functions.get(name, ())]
        usages += [use for each in classes for method, use in self.classes.get(each, ()) if method in members]
        return min(found.union(*(use.changed_defaults for use in usages)), default="")

    def _makes_state(self, maker: str) -> bool:
        """Returns whether the result of a function or a class may change when it is used."""
        has_closure_state = any(use.has_closure_state for use in self.functions.get(maker, ()))
        return maker in STATE_MAKERS or has_closure_state or bool(self.list_changed_members([maker]))


def _list_assignments(node: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    if isinstance(node, (ast.Assign, ast.AnnAssign)) and node.value:
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            if isinstance(target, ast.Name):
                yield target.id, node.value
            elif isinstance(target, ast.Attribute) and ast.unparse(target.value) == "self":
                yield target.attr, node.value
            elif isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                pairs = zip(target.elts, node.value.elts, strict=False)
                yield from ((name.id, value) for name, value in pairs if isinstance(name, ast.Name))


def _report(cause: str, explained_by_file: bool = False) -> Report:
    return {"cause": cause, "explained_by_file": explained_by_file, "only_with": []}


def examine(cls: Any, pack: Pack, own_classes: list[type]) -> Report:
    """own_classes has the classes among cls and its bases that the pack defines."""
    classes = [each.__name__ for each in own_classes]
    if not classes or not all(name in pack.classes for name in classes):
        return _report("its source cannot be read")
    defined = {name for each in own_classes for name in vars(each)}
    function = "execute" if "define_schema" in defined else str(getattr(cls, "FUNCTION", ""))

    def find_cause(pack: Pack) -> Report:
        names, members, has_ui = pack.list_reachable(classes, [function, "check_lazy_status", *FINGERPRINTS])
        if variable := pack.find_variable(classes, names, members):
            return _report(f"it uses the variable {variable}, which may change")
        if function in defined and getattr(cls, "OUTPUT_NODE", False) and not has_ui:
            return _report("it is an output node that reports nothing")
        if defined.intersection(FINGERPRINTS):
            return _report("no file of the prompt explains its IS_CHANGED", explained_by_file=True)
        return _report("")

    report = find_cause(pack)
    if report["cause"]:
        reduced, inputs = pack.omit_optional_code(classes[0], function, _list_optional_inputs(cls))
        if inputs and not find_cause(reduced)["cause"]:
            report["only_with"] = sorted(inputs)
    return report


def _list_optional_inputs(cls: Any) -> set[str]:
    try:
        return set(cls.INPUT_TYPES().get("optional", ()))
    except Exception:  # ComfyUI does not list such a class either.
        return set()


def find_root(cls: type, folders: list[str]) -> str:
    """Returns the entry of a custom_nodes folder that has a class's source, or ""."""
    return find_entry(getattr(sys.modules.get(cls.__module__), "__file__", None) or "", folders)


def find_entry(path: str, folders: list[str]) -> str:
    """Returns the entry of a custom_nodes folder that is or contains a file, or ""."""
    for folder in folders:
        prefix = os.path.join(os.path.abspath(folder), "")
        if path and (absolute := os.path.abspath(path)).startswith(prefix):
            return prefix + absolute.removeprefix(prefix).partition(os.sep)[0]
    return ""


def _read_sources(root: str) -> Iterator[bytes]:
    """Yields the text of each Python file of a pack. A node may import a module only when it runs."""
    walked = (os.path.join(folder, name) for folder, _, names in os.walk(root) for name in names)
    for path in walked if os.path.isdir(root) else [root]:
        if path.endswith(".py") and not os.path.basename(path).startswith("test_"):
            with contextlib.suppress(OSError), open(path, "rb") as file:
                yield file.read()


def examine_all(classes: Mapping[str, Any], folders: list[str]) -> dict[str, Report]:
    """Returns a report for each class whose source is in one of the custom_nodes folders, apart from this pack's."""
    by_root: dict[str, dict[str, Any]] = collections.defaultdict(dict)
    for name, cls in classes.items():
        by_root[find_root(cls, folders)][name] = cls
    reports = {}
    for root in by_root.keys() - {"", find_entry(__file__, folders)}:
        pack = Pack(_read_sources(root))
        for name, cls in by_root[root].items():
            reports[name] = examine(cls, pack, [each for each in cls.__mro__ if find_root(each, folders) == root])
    return reports
