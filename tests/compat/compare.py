"""What a newer elaswave took away or changed incompatibly, by two outputs of surface.py.

    python compare.py OLD.json NEW.json [--quiet]

Prints one line per breakage and exits 1 when there is any, else 0. Additions are counted, not judged.
Needs nothing but Python.
"""

import json
import sys
from pathlib import Path


class Findings:
    def __init__(self):
        self.broken, self.noted, self.added = [], [], 0

    def breaks(self, where, what):
        self.broken.append(f"{where}: {what}")

    def notes(self, where, what):
        self.noted.append(f"{where}: {what}")


def pairs(old, new, where, found, gone):
    """Both values of each name that is still there; `gone` is called for the others."""
    for name in old:
        if name in new:
            yield name, old[name], new[name]
        else:
            gone(f"{where}{name}", "is gone")
    found.added += len([name for name in new if name not in old])


def parameters(where, old, new, found):
    if old is None or new is None:
        if old != new:
            found.notes(where, "its parameters can or cannot be read any more")
        return
    by_name = {one["name"]: one for one in new}
    takes_any = any(one["kind"] == "var_keyword" for one in new)
    for index, one in enumerate(old):
        if one["kind"] == "positional_only" or one["name"] == "self":  # its name means nothing to a caller
            if index >= len(new) and not any(n["kind"] == "var_positional" for n in new):
                found.breaks(where, f"takes no positional parameter {index + 1} any more")
            continue
        now = by_name.get(one["name"])
        if now is None:
            if not takes_any:
                found.breaks(where, f"parameter {one['name']} is gone")
            continue
        if now["kind"] != one["kind"] and now["kind"] != "positional_or_keyword":
            found.breaks(where, f"parameter {one['name']} was {one['kind']}, is {now['kind']}")
        if one["kind"] == now["kind"] == "positional_or_keyword":
            place = [n["name"] for n in new].index(one["name"])
            if place != index:
                found.breaks(where, f"parameter {one['name']} was number {index + 1}, is number {place + 1}")
        if now["required"] and not one["required"]:
            found.breaks(where, f"parameter {one['name']} had a default, {one['default']}, and has none")
        elif now["default"] != one["default"] and not one["required"]:
            found.breaks(where, f"default of {one['name']} was {one['default']}, is {now['default']}")
    before = {one["name"] for one in old}
    for one in new:
        is_added = one["name"] not in before and (one["kind"] != "positional_only" or len(new) > len(old))
        if one["required"] and is_added:
            found.breaks(where, f"needs a new parameter {one['name']}")


def python(old, new, found):
    for name, before, now in pairs(old, new, "", found, found.breaks):
        if now["kind"] == "unavailable" or before["kind"] == "unavailable":
            if now["kind"] != before["kind"]:
                report = found.breaks if now["kind"] == "unavailable" else found.notes
                report(name, f"was {before['kind']}, is {now['kind']}: {now.get('why', before.get('why'))}")
            continue
        if now["kind"] != before["kind"]:
            found.breaks(name, f"was a {before['kind']}, is a {now['kind']}")
            continue
        if "parameters" in before:
            parameters(name, before["parameters"], now.get("parameters"), found)
        for base in before.get("bases", ()):
            if base not in now["bases"]:
                found.breaks(name, f"is no {base} any more, so that `except` or isinstance misses it")
        for one, a, b in pairs(before.get("members", {}), now.get("members", {}), f"{name}.", found, found.breaks):
            if a["kind"] != b["kind"]:
                found.breaks(f"{name}.{one}", f"was a {a['kind']}, is a {b['kind']}")
            elif a["kind"] == "method":
                parameters(f"{name}.{one}", a["parameters"], b["parameters"], found)


LOWER, UPPER = (
    ("minimum", "exclusiveMinimum", "minLength", "minItems"),
    ("maximum", "exclusiveMaximum", "maxLength", "maxItems"),
)


def rules(where, old, new, found):
    """Whether every value that was allowed still is."""
    if "anyOf" in old or "anyOf" in new:
        many = [r.get("type", json.dumps(r, sort_keys=True)) for r in old.get("anyOf", [old])]
        now = [r.get("type", json.dumps(r, sort_keys=True)) for r in new.get("anyOf", [new])]
        for one in many:
            if one not in now and not (one == "integer" and "number" in now):
                found.breaks(where, f"does not take {one} any more")
        return
    if old.get("type") != new.get("type") and not (old.get("type") == "integer" and new.get("type") == "number"):
        found.breaks(where, f"took {old.get('type')}, takes {new.get('type')}")
        return
    gone = [value for value in old.get("enum", ()) if value not in new.get("enum", [*old.get("enum", ())])]
    if gone or ("enum" in new and "enum" not in old):
        found.breaks(where, f"values refused now: {', '.join(map(str, gone)) or 'any but ' + str(new['enum'])}")
    for rule in LOWER:
        if new.get(rule, float("-inf")) > old.get(rule, float("-inf")):
            found.breaks(where, f"{rule} was {old.get(rule, 'none')}, is {new[rule]}")
    for rule in UPPER:
        if new.get(rule, float("inf")) < old.get(rule, float("inf")):
            found.breaks(where, f"{rule} was {old.get(rule, 'none')}, is {new[rule]}")
    if new.get("pattern") and new.get("pattern") != old.get("pattern"):
        found.breaks(where, f"pattern was {old.get('pattern')}, is {new['pattern']}")
    inner_old, inner_new = old.get("items"), new.get("items")
    if inner_old and inner_new and "type" not in inner_old and "anyOf" not in inner_old:
        for key, a, b in pairs(inner_old, inner_new, f"{where}[].", found, found.breaks):
            if b.get("required") and not a.get("required"):
                found.breaks(f"{where}[].{key}", "is required now")
            rules(f"{where}[].{key}", a, b, found)
        for key, b in inner_new.items():
            if key not in inner_old and b.get("required"):
                found.breaks(f"{where}[].{key}", "is new and required")


def config(old, new, found):
    for key, before, now in pairs(old, new, "config ", found, found.breaks):
        if before["default"] != now["default"]:
            found.breaks(f"config {key}", f"default was {before['default']!r}, is {now['default']!r}")
        rules(f"config {key}", before["rules"], now["rules"], found)


def cli(old, new, found):
    for name, before, now in pairs(old, new, "elaswave ", found, found.breaks):
        if before is None or now is None or "unavailable" in before or "unavailable" in now:
            if before != now:
                found.notes(f"elaswave {name}", "could be looked at in only one of the two")
            continue
        spelled = {word: (flag, one) for flag, one in now.items() for word in flag.split("/")}
        for flag, one in before.items():
            if one["position"] is not None:
                match = next((o for o in now.values() if o["position"] == one["position"]), None)
                if match is None:
                    found.breaks(f"elaswave {name}", f"does not take {flag} any more")
                    continue
            else:
                lost = [word for word in flag.split("/") if word not in spelled]
                for word in lost:
                    found.breaks(f"elaswave {name} {word}", "is gone")
                if lost:
                    continue
                match = spelled[flag.split("/")[0]][1]
            where = f"elaswave {name} {flag}"
            if match["required"] and not one["required"]:
                found.breaks(where, "is required now")
            if match["takes"] != one["takes"]:
                found.breaks(where, f"took {one['takes']} values, takes {match['takes']}")
            if match["default"] != one["default"]:
                found.breaks(where, f"default was {one['default']!r}, is {match['default']!r}")
            gone = set(one["choices"] or ()) - set(match["choices"] or one["choices"] or ())
            if gone or (match["choices"] and not one["choices"]):
                found.breaks(
                    where, f"choices refused now: {', '.join(sorted(gone)) or 'all but ' + ', '.join(match['choices'])}"
                )
        for flag, one in now.items():
            if one["required"] and flag not in before and one["position"] is None:
                found.breaks(f"elaswave {name} {flag}", "is new and required")


def environment(old, new, found):
    for name, before, now in pairs(
        old, new, "", found, lambda n, w: (found.breaks if old[n] == "documented" else found.notes)(n, w)
    ):
        if before == "documented" and now == "internal":
            found.notes(name, "is not documented any more")


def listed(where, old, new, found):
    for one in old:
        if one not in new:
            found.breaks(where, f"{one} is gone")
    found.added += len([one for one in new if one not in old])


def shapes(where, old, new, found):
    """Keys of written files: gone, or of another type."""
    if old in (None, [], "null") or new in (None, []):
        return
    if isinstance(old, dict) and isinstance(new, dict):
        for key, a, b in pairs(old, new, f"{where}.", found, found.breaks):
            shapes(f"{where}.{key}", a, b, found)
    elif isinstance(old, list) and isinstance(new, list):
        shapes(f"{where}[]", old[0], new[0], found)
    elif isinstance(old, str) and isinstance(new, str):
        more = set(new.split("|")) - set(old.split("|")) - {"null"}
        if more:
            found.breaks(where, f"was {old}, is {new}")
    elif new != "null":
        kind = {dict: "an object", list: "a list"}
        found.breaks(where, f"was {kind.get(type(old), old)}, is {kind.get(type(new), new)}")


def run_folder(old, new, found):
    if not old or not new:
        if old:
            found.notes("run folder", "the new surface was made with --static, so it is not compared")
        return
    listed("run folder", old["files"], new["files"], found)
    a, b = old["report.json"], new["report.json"]
    if a["schema"] != b["schema"]:
        found.breaks("report.json", f"schema was {a['schema']}, is {b['schema']}")
    shapes("report.json", {k: v for k, v in a["keys"].items() if k != "config"}, b["keys"], found)
    for kind, before in old["event fields"].items():
        if kind in new["event fields"]:
            shapes(f"event {kind}", before, new["event fields"][kind], found)
        else:  # `events` has the kinds that there are
            found.notes(f"event {kind}", "did not happen in the small job")
    shapes("status.json", old["status.json"], new["status.json"], found)
    for name, before, now in pairs(old["prometheus"], new["prometheus"], "metric ", found, found.breaks):
        if before != now:
            found.breaks(f"metric {name}", f"was a {before}, is a {now}")
    a, b = old["checkpoint"], new["checkpoint"]
    if a["format"] != b["format"]:
        found.breaks("checkpoint", f"format was {a['format']}, is {b['format']}: can older ones still be resumed?")
    shapes("checkpoint manifest", a["manifest"], b["manifest"], found)
    listed("checkpoint files", a["files"], b["files"], found)
    for name, before, now in pairs(a["tensors"], b["tensors"], "checkpoint tensor ", found, found.breaks):
        if before != now:
            found.breaks(f"checkpoint tensor {name}", f"was {before}, is {now}")


def main():
    words = [word for word in sys.argv[1:] if word != "--quiet"]
    if len(words) != 2:
        print(__doc__, file=sys.stderr)
        return 2
    old, new = (json.loads(Path(word).read_text(encoding="utf-8")) for word in words)
    found = Findings()
    for part in ("entry points", "extras"):
        listed(f"package {part}", old["package"][part], new["package"][part], found)
    if old["package"]["requires-python"] != new["package"]["requires-python"]:
        found.notes(
            "package",
            f"requires-python was {old['package']['requires-python']}, is {new['package']['requires-python']}",
        )
    python(old["python"], new["python"], found)
    config(old["config"], new["config"], found)
    for key, names in old["names"].items():
        if new["names"].get(key) is None:
            found.notes(f"config {key}", "could not be looked up")
        else:
            listed(f"config {key}", names or (), new["names"][key], found)
    cli(old["cli"], new["cli"], found)
    environment(old["environment"], new["environment"], found)
    for part in old["events"]:
        listed(f"events, {part}", old["events"][part], new["events"][part], found)
    run_folder(old.get("run folder"), new.get("run folder"), found)
    for line in found.broken:
        print(f"BROKEN  {line}")
    if "--quiet" not in sys.argv:
        for line in found.noted:
            print(f"note    {line}")
        print(f"{len(found.broken)} broken, {len(found.noted)} notes, {found.added} added")
    return int(bool(found.broken))


if __name__ == "__main__":
    sys.exit(main())
