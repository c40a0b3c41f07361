# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads from a function's bytecode which names each of its lines uses."""

from __future__ import annotations

import dataclasses
import dis
import inspect
import itertools
import types

GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME")
ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR", "IMPORT_FROM")
# With one of these on a line, a string there may name a variable.
REFLECTION = frozenset(("getattr", "hasattr", "setattr", "delattr", "vars", "globals", "__dict__"))
PATH_ENDINGS = ("RETURN_", "RAISE_", "JUMP_FORWARD", "JUMP_ABSOLUTE", "JUMP_BACKWARD")
MAX_KEY_INSTRUCTIONS = 24

Block = tuple[int, int]  # The id of a function's code, and the number of a basic block in it.


@dataclasses.dataclass
class Line:
    variables: set[str] = dataclasses.field(default_factory=set)  # The local and enclosed ones that it loads.
    globals: set[str] = dataclasses.field(default_factory=set)  # Those that it loads.
    attributes: set[str] = dataclasses.field(default_factory=set)  # Those that it loads, of any object.
    strings: set[str] = dataclasses.field(default_factory=set)  # Its literals and keywords that are identifiers.
    stored_globals: dict[str, Block] = dataclasses.field(default_factory=dict)
    stored_attributes: dict[str, Block] = dataclasses.field(default_factory=dict)
    keyed: dict[str, bool] = dataclasses.field(default_factory=dict)  # By name: it only looks up or sets entries.
    always_sets_entry: bool = False  # It assigns to d[k] outside any branch, so it fills no cache.
    may_initialise: bool = True  # It assigns only in a branch of a function without arguments.
    imports: set[str] = dataclasses.field(default_factory=set)  # Modules, with the dots of a relative import.

    @property
    def quoted(self) -> set[str]:
        """The variables that it may name by a string."""
        has_reflection = not REFLECTION.isdisjoint(self.globals | self.attributes)
        return self.strings if has_reflection else set()


def read_lines(code: types.CodeType) -> dict[int, Line]:
    """Returns the lines of a function by their numbers, without those of its inner functions."""
    starts = dict(dis.findlinestarts(code))
    lines: dict[int, Line] = {}
    line = Line()
    block = 0
    has_arguments = any(name not in ("self", "cls") for name in _list_arguments(code))
    is_in_branch = False
    instructions = list(dis.get_instructions(code))
    for index, instruction in enumerate(instructions):
        if (number := starts.get(instruction.offset)) is not None:
            previous = line
            line = lines.setdefault(number, Line())
            if instruction.opname in (*ATTRIBUTE_LOADS, "STORE_ATTR"):  # Its object is on the previous line.
                line.variables |= previous.variables
                line.globals |= previous.globals
        if instruction.is_jump_target:  # Two paths join here, unless the previous one has ended.
            block += 1
            is_in_branch = instructions[index - 1].opname.startswith(PATH_ENDINGS)
        line.always_sets_entry |= instruction.opname == "STORE_SUBSCR" and not is_in_branch
        if instruction.opname in ("STORE_GLOBAL", "STORE_ATTR"):
            line.may_initialise &= is_in_branch and not has_arguments
        is_in_branch |= "JUMP" in instruction.opname and "IF" in instruction.opname
        if instruction.opname == "IMPORT_NAME":
            level = instructions[index - 2].argval
            line.imports.add("." * (level if type(level) is int else 0) + instruction.argval)
        if instruction.opname in (*GLOBAL_LOADS, *ATTRIBUTE_LOADS):
            is_keyed = _is_keyed(instructions[index + 1 : index + MAX_KEY_INSTRUCTIONS])
            line.keyed[instruction.argval] = line.keyed.get(instruction.argval, True) and is_keyed
        _add_names(line, instruction, (id(code), block))
        block += "JUMP" in instruction.opname
    return lines


def assigns_attribute(code: types.CodeType, name: str) -> bool:
    """Returns whether a function or an inner one assigns an attribute of an object other than self or cls."""
    if "setattr" in code.co_names and name in code.co_consts:
        return True
    instructions = dis.get_instructions(code) if name in code.co_names else ()
    for owner, store in itertools.pairwise(each for each in instructions if each.opname != "EXTENDED_ARG"):
        if store.opname == "STORE_ATTR" and store.argval == name:
            variable = owner.argval[-1] if type(owner.argval) is tuple else owner.argval
            if variable not in ("self", "cls"):
                return True
    return any(assigns_attribute(each, name) for each in code.co_consts if type(each) is types.CodeType)


def _list_arguments(code: types.CodeType) -> list[str]:
    arguments = inspect.getargs(code)
    return [name for name in (*arguments.args, arguments.varargs, arguments.varkw, *code.co_freevars) if name]


def _is_keyed(following: list[dis.Instruction]) -> bool:
    """Returns whether some instructions use the value on the stack only as in "k in d", "d[k]" or "d.get(k)"."""
    depth = 0  # The number of values above it.
    for instruction in following:
        operation = instruction.opname
        if depth == 0 and operation in ATTRIBUTE_LOADS:
            return instruction.argval in ("get", "setdefault")
        if depth == 1 and (operation.endswith("SUBSCR") or operation == "BINARY_OP" and instruction.argrepr == "[]"):
            return True
        if depth == 0 and not operation.startswith("LOAD_"):
            return operation == "CONTAINS_OP"
        depth += dis.stack_effect(instruction.opcode, instruction.arg)
        if depth <= 0 or "JUMP" in operation:
            break
    return False


def _add_names(line: Line, instruction: dis.Instruction, block: Block) -> None:
    operation = instruction.opname
    value = instruction.argval
    parts = value if type(value) is tuple else (value,)  # Newer versions of Python load two variables at once.
    if operation in GLOBAL_LOADS:
        line.globals.add(value)
    elif operation in ATTRIBUTE_LOADS:
        line.attributes.add(value)
    elif "LOAD_FAST" in operation or operation == "LOAD_DEREF":
        line.variables.update(parts)
    elif operation in ("STORE_GLOBAL", "DELETE_GLOBAL"):
        line.stored_globals[value] = block
    elif operation in ("STORE_ATTR", "DELETE_ATTR"):
        line.stored_attributes[value] = block
    elif operation in ("LOAD_CONST", "KW_NAMES"):
        line.strings.update(part for part in parts if type(part) is str and part.isidentifier())
