"""A member's state has owners: nobody else changes it, and the files around it import in one direction."""

import ast
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import fields
from pathlib import Path

import pytest

import elaswave
from elaswave.base.topology import View
from elaswave.core.leaving import Leaving
from elaswave.core.main_role import MainReport, MainRole
from elaswave.launch.worker.status import WorkerStatus

PACKAGE = Path(elaswave.__file__).parent
MUTATORS = {"add", "append", "clear", "discard", "extend", "insert", "pop", "remove", "setdefault", "update"}
OWN_METHODS = {"engine.update", "folder_trial.add"}  # of a member's parts, with the names of a container's methods
BENCH_PATCH = "member.reach"  # a bench wraps this method to count the parts of a step; it changes no state


def path_from_member(node: ast.expr, names: set[str]) -> list[str] | None:
    """Return the attributes by which an expression goes on from a member; None if it doesn't go through one."""
    if isinstance(node, ast.Name):
        return [] if node.id in names else None
    if isinstance(node, ast.Subscript):
        return path_from_member(node.value, names)
    if not isinstance(node, ast.Attribute):
        return None
    if (path := path_from_member(node.value, names)) is not None:
        return [*path, node.attr]
    return [] if node.attr in ("member", "_member") else None


def changes_of_members(source: str) -> Iterator[ast.expr]:
    """Yield each expression that changes an attribute of a member, or of something that it holds."""
    nodes = [*ast.walk(ast.parse(source))]
    arguments = [node for node in nodes if isinstance(node, ast.arg) and node.annotation]
    types = ("Member", "MemberCore")
    names = {"member", *(node.arg for node in arguments if ast.unparse(node.annotation).strip("'") in types)}
    for node in nodes:
        if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
            is_change = path_from_member(node.value, names) is not None
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("setattr", "delattr"):
            is_change = path_from_member(node.args[0], names) is not None
        elif isinstance(node, ast.Call) and (path := path_from_member(node.func, names)):
            is_change = path[-1] in MUTATORS and ".".join(path) not in OWN_METHODS
        else:
            is_change = False
        if is_change:
            yield node


def test_nobody_changes_a_member_from_outside():
    changes = [
        f"{path.relative_to(PACKAGE)}:{node.lineno}: {ast.unparse(node)}"
        for path in PACKAGE.rglob("*.py")
        for node in changes_of_members(path.read_text())
        if not (path.is_relative_to(PACKAGE / "lab/bench") and ast.unparse(node) == BENCH_PATCH)
    ]
    assert changes == [], "call a method of the member, or of the part that owns the value"


@pytest.mark.parametrize(
    "source",
    [
        "member.loss = 1",
        "first, engine.member.loss = pair",
        "self._member.views.entered_epoch += 1",
        "member.part_fields['layer'] = 1",
        "del job.member.identity",
        "member.views.newer.append(view)",
        "setattr(member, 'loss', 1)",
        "def slow(job: 'Member'): job.slow_down = None",
    ],
)
def test_a_change_is_recognized(source):
    assert len([*changes_of_members(source)]) == 1


@pytest.mark.parametrize("source", ["self.member = member", "member.set_loss(1)", "losses[member.step] = member.loss"])
def test_other_uses_are_no_changes(source):
    assert [*changes_of_members(source)] == []


def test_each_field_of_the_workers_status_has_one_owner():
    owners = defaultdict(set)
    for path in PACKAGE.rglob("*.py"):
        holder = "self" if path == PACKAGE / "launch/worker/status.py" else "this_worker"
        for node in ast.walk(ast.parse(source) if holder in (source := path.read_text()) else ast.Pass()):
            if (
                isinstance(node, ast.Attribute)
                and isinstance(node.ctx, ast.Store)
                and ast.unparse(node.value) == holder
            ):
                owners[node.attr].add(path.name)
    assert owners.keys() == {field.name for field in fields(WorkerStatus)}
    assert {name: files for name, files in owners.items() if len(files) > 1} == {}


def test_a_leaver_waits_for_its_turn_and_does_not_come_back():
    leaving = Leaving()
    leaving.hand_over(is_leaver=False)
    assert not leaving.is_deferred
    leaving.hand_over(is_leaver=True)
    assert leaving.is_deferred
    assert not leaving.has_left
    leaving.depart()
    leaving.hand_over(is_leaver=True)
    assert leaving.has_left
    assert not leaving.is_deferred


def view_with(main: str) -> View:
    return View(epoch=1, members=(), reason="", main=main)


def test_a_member_remembers_that_a_view_has_named_a_main_worker():
    role = MainRole()
    role.note_view(view_with(""))
    assert not role.report().was_named
    role.note_view(view_with("a"))
    role.note_view(view_with(""))
    assert role.report().was_named


@pytest.mark.parametrize(
    ("main", "other", "is_lacking"),
    [
        ("", MainReport(was_named=False, has_setup=False), False),
        ("", MainReport(was_named=True, has_setup=False), True),
        ("", MainReport(was_named=True, has_setup=True), False),
        ("a", MainReport(was_named=True, has_setup=False), False),
    ],
)
def test_a_new_member_learns_whether_the_job_lacks_its_main_worker(main, other, is_lacking):
    role = MainRole()
    role.agree_on(view_with(main), [MainReport(was_named=False, has_setup=False), other])
    assert role.is_lacking is is_lacking
    role.go_on_without_setup()
    assert not role.is_lacking
