# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Reads from a function's bytecode which names each of its lines uses."""

from __future__ import annotations

import dataclasses
import dis
import types

GLOBAL_LOADS = ("LOAD_GLOBAL", "LOAD_NAME")
ATTRIBUTE_LOADS = ("LOAD_ATTR", "LOAD_METHOD", "LOAD_SUPER_ATTR", "IMPORT_FROM")
# With one of these on a line, a string there may name a variable.
REFLECTION = frozenset(("getattr", "hasattr", "setattr", "delattr", "vars", "globals", "__dict__"))

Block = tuple[int, int]  # The id of a function's code, and the number of a basic block in it.


@dataclasses.dataclass
class Line:
    variables: set[str] = dataclasses.field(default_factory=set)  # The local and enclosed ones that it loads.
    globals: set[str] = dataclasses.field(default_factory=set)  # Those that it loads.
    attributes: set[str] = dataclasses.field(default_factory=set)  # Those that it loads, of any object.
    strings: set[str] = dataclasses.field(default_factory=set)  # Its literals and keywords that are identifiers.
    stored_globals: dict[str, Block] = dataclasses.field(default_factory=dict)
    stored_attributes: dict[str, Block] = dataclasses.field(default_factory=dict)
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
    instructions = list(dis.get_instructions(code))
    for index, instruction in enumerate(instructions):
        if (number := starts.get(instruction.offset)) is not None:
            previous = line
            line = lines.setdefault(number, Line())
            if instruction.opname in (*ATTRIBUTE_LOADS, "STORE_ATTR"):  # Its object is on the previous line.
                line.variables |= previous.variables
                line.globals |= previous.globals
        block += instruction.is_jump_target
        if instruction.opname == "IMPORT_NAME":
            level = instructions[index - 2].argval
            line.imports.add("." * (level if type(level) is int else 0) + instruction.argval)
        _add_names(line, instruction, (id(code), block))
        block += "JUMP" in instruction.opname
    return lines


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
