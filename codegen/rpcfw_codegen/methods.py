"""Compares the error codes, access rules, guards, tools and transaction steps of methods between two versions.

A change is breaking if it certainly affects an existing caller, and a warning if that depends on facts
that the schemas do not record.
"""

from collections import Counter
from collections.abc import Iterator

from rpcfw._core.interface import Change, Schema
from rpcfw._core.interface.versions.compatibility import comparable
from rpcfw._core.interface.versions.drift import Level


def method_changes(old: Schema, new: Schema) -> Iterator[Change]:
    """Yield the changes to the errors, access rules and steps of a service, if both versions record them."""
    if not (old.get("full_contract") and new.get("full_contract")):
        return
    before, after = (each["methods"] for each in comparable(old, new))
    comparisons = [_defaults, _errors, _access, _step]
    if old.get("detailed") and new.get("detailed"):
        comparisons += [_guards, _tool]
    for name in (each for each in before if each in after):
        path = f"{old['service']}.{name}"
        has_references = _has_references(after[name], new["definitions"])
        had_references = _has_references(before[name], old["definitions"])
        if has_references and not had_references:
            text = "HTTP and gRPC cannot call a method with references; add a new method if they use this one"
            yield Change(path, "reference added", False, f"{path}: {text}", warning=True)
        for compare in comparisons:
            for kind, level, text in compare(before[name], after[name]):
                yield Change(path, kind, level == "breaking", f"{path}: {text}", level == "warning")


def _defaults(old: Schema, new: Schema) -> Iterator[tuple[str, Level, str]]:
    """Report the parameters that have lost the default in their FastAPI marker, such as ``Query(default=1)``."""
    was, now = ({each["name"] for each in method["parameters"] if each["required"]} for method in (old, new))
    for name, marker in old.get("fastapi", {}).items():
        is_required = new.get("fastapi", {}).get(name, {}).get("required", True)
        if name in was & now and is_required and not marker["required"]:
            text = f"HTTP calls that omit {name!r} now fail; keep its marker's default"
            yield "default removed", "warning", text


def _has_references(method: Schema, definitions: Schema) -> bool:
    types = [method["result"], *(each["type"] for each in method["parameters"])]
    unvisited = {**definitions}
    for each in types:  # nested types are appended
        if each["kind"] == "ref":
            types += [field["type"] for field in unvisited.pop(each["name"], {}).get("fields", ())]
        elif each["kind"] != "enum":
            inner = each.get("items") or each.get("values") or each.get("members", [])
            types += inner if isinstance(inner, list) else [inner]
    return any("reference" in each for each in types)


def _errors(old: Schema, new: Schema) -> Iterator[tuple[str, Level, str]]:
    before, after = ({error["name"]: error for error in method["raises"]} for method in (old, new))
    added = [error for name, error in after.items() if name not in before]
    for name, was in before.items():
        successor = after.get(name) or next((each for each in added if each["reason"] == was["reason"]), was)
        for key in ("code", "reason", "status"):
            if (now := successor[key]) != was[key]:
                text = f"the {key} of {name} was {was[key]} and is now {now}: callers that test for it miss the error"
                yield f"error {key} changed", "breaking", f"{text}; keep the {key}"
        if name not in after and added:
            text = f"if {added[0]['name']} replaces {name}, old callers no longer recognize the error; keep the name"
            yield "error renamed", "warning", text
    # The version that does not declare an error sends it as a base class, if it declares one.
    for name in sorted(before.keys() ^ after.keys()):
        if bases := [
            each for each in (before | after)[name].get("bases", ()) if each in before and each in after
        ]:
            text = f"only one version sends {name} as {bases[0]}; update the callers that handle it first"
            yield "error replaced", "warning", text


def _access(old: Schema, new: Schema) -> Iterator[tuple[str, Level, str]]:
    was, now = (
        [each["values"] for each in method.get("markers", ()) if each["name"] == "access"]
        for method in (old, new)
    )
    was, now = was + old.get("provider_rules", []), now + new.get("provider_rules", [])
    text = f"the access rule was {_spell(was)} and is now {_spell(now)}"
    if not _admits(now, was):
        text += ": some callers are rejected; update their credentials first"
        yield "access restricted", "breaking", text
    elif not _admits(was, now):
        yield "access widened", "warning", f"{text}: more callers have access; check that this is intended"
    elif now and not was:
        text += ": if Login is new, callers without credentials are rejected"
        yield "access restricted", "warning", text


def _admits(rules: list[Schema], others: list[Schema]) -> bool:
    """Return whether a method's access rules admit every caller that the other rules admit."""
    is_public, is_other_public = ({rule["is_public"] for rule in each} == {True} for each in (rules, others))
    if is_public or is_other_public:
        return is_public
    # A rule requires any one of its roles, so it is implied by another rule that lists a subset of them.
    needed, held = ([{*rule["roles"]} for rule in each if rule["roles"]] for each in (rules, others))
    return all(any(some <= roles for some in held) for roles in needed)


def _spell(rules: list[Schema]) -> str:
    texts = ("@public" if rule["is_public"] else f"@requires({repr(rule['roles'])[1:-1]})" for rule in rules)
    return " ".join(texts) or "the server's default"


def _guards(old: Schema, new: Schema) -> Iterator[tuple[str, Level, str]]:
    # Guards are counted, because those from one factory have the same name.
    was, now = (Counter[str](method.get("guards", ())) for method in (old, new))
    for name in was - now:
        text = f"the guard {name} was removed or renamed: more callers may have access; check that this is intended"
        yield "guard removed", "warning", text
    for name in now - was:
        yield "guard added", "warning", f"the guard {name} was added: it may reject existing callers"


def _tool(old: Schema, new: Schema) -> Iterator[tuple[str, Level, str]]:
    was, now = old.get("tool"), new.get("tool")
    if not was:
        if now:
            yield "tool added", "safe", f"the MCP tool {now['name']!r} was added"
    elif not now:
        yield "tool removed", "breaking", f"the MCP tool {was['name']!r} no longer calls it; keep @tool"
    elif was["name"] != now["name"]:
        text = f"the MCP tool {was['name']!r} is now named {now['name']!r}: calls of the old name fail"
        yield "tool renamed", "breaking", f"{text}; use @tool(name={was['name']!r})"
    elif now["max_items"] < was["max_items"]:
        text = f"max_items was {was['max_items']} and is now {now['max_items']}: longer streams fail over MCP"
        yield "tool changed", "warning", text


def _step(old: Schema, new: Schema) -> Iterator[tuple[str, Level, str]]:
    was, now = old.get("step", {}), new.get("step", {})
    if was.get("kind") != now.get("kind"):
        before, after = (f"@{step['kind']}()" if step else "no step" for step in (was, now))
        text = f"it was {before} and is now {after}: calls are rejected or lose their guarantees; add a new method"
        yield "step changed", "breaking", text
    elif was.get("external") != now.get("external"):
        text = f"external is now {now['external']}; let running transactions finish first"
        yield "step changed", "warning", text
    for name in sorted({*was.get("formerly", ())} - {*now.get("formerly", ())}):
        text = f"transactions that called it as {name!r} cannot finish; keep the name in formerly= until they have"
        yield "step name removed", "warning", text
