"""Removing an attribute, and adding it again, leaves the objects that it shared with other attributes unchanged."""

import dataclasses
import datetime
import itertools
import random
import zoneinfo
from typing import Any

import pydantic
import pytest

from tests.raft.test_replicated_state import machine_of


@dataclasses.dataclass
class Team:
    name: str


@dataclasses.dataclass
class Player:
    team: Team


class Account(pydantic.BaseModel):
    _logins: int = 0
    _team: Team | None = None
    _friends: list[Account] = []


def account(**private):
    model = Account()
    for name, value in private.items():
        setattr(model, f"_{name}", value)
    return model


def deployed(machine, **types):
    """Return a machine with other attributes that has loaded the snapshot of `machine`."""
    other = machine_of(**types)
    other.load(machine.save())
    return other


@pytest.mark.parametrize("remaining", ["by_id", "by_email"])
def test_a_shared_model_keeps_its_private_attributes(remaining):
    first = machine_of(by_id=list[Account], by_email=list[Account])
    ada = account(logins=3, team=Team("red"), friends=[account(logins=4)])
    first.instance.by_id.append(ada)
    first.instance.by_email.append(ada)
    [restored] = getattr(deployed(first, **{remaining: list[Account]}).instance, remaining)
    assert (restored._logins, restored._team, restored._friends[0]._logins) == (3, Team("red"), 4)


@pytest.mark.parametrize("remaining", ["members", "owners"])
def test_a_shared_model_keeps_its_private_attributes_if_a_field_is_removed(remaining):
    both = dataclasses.make_dataclass("Club", [("members", list[Account]), ("owners", list[Account])])
    one = dataclasses.make_dataclass("Club", [(remaining, list[Account])])
    one.__former_fields__ = ("members", "owners")
    first = machine_of(clubs=list[both])
    ada = account(logins=3)
    first.instance.clubs.append(both([ada], [ada]))
    [club] = deployed(first, clubs=list[one]).instance.clubs
    assert getattr(club, remaining)[0]._logins == 3


@pytest.mark.parametrize("names", [*itertools.permutations(["accounts", "hosts"])])
def test_a_model_that_only_remains_in_a_private_list_keeps_its_private_attributes(names):
    first = machine_of(**dict.fromkeys(names, list[Account]))
    first.instance.accounts.append(account(logins=3))
    first.instance.hosts.append(account(friends=[*first.instance.accounts]))
    assert deployed(first, hosts=list[Account]).instance.hosts[0]._friends[0]._logins == 3


def test_a_private_attribute_that_would_lose_its_object_prevents_the_start_until_it_has_a_copy():
    first = machine_of(teams=list[Team], accounts=list[Account])
    first.instance.teams.append(Team("red"))
    first.instance.accounts.append(account(team=first.instance.teams[0]))
    with pytest.raises(ValueError, match=r"Account\._team refers to an object in teams.*assign it a copy"):
        deployed(first, accounts=list[Account])
    first.instance.accounts[0]._team = Team("red")
    assert deployed(first, accounts=list[Account]).instance.accounts[0]._team == Team("red")


def test_a_private_list_that_would_become_empty_prevents_the_start():
    first = machine_of(groups=list[list[Account]], accounts=list[Account])
    first.instance.groups.append([account()])
    first.instance.accounts.append(account(friends=first.instance.groups[0]))
    with pytest.raises(ValueError, match=r"Account\._friends refers to an object in groups"):
        deployed(first, accounts=list[Account])


def test_a_removal_keeps_the_values_below_a_key_that_needs_a_correction():
    types = {"slots": dict[datetime.datetime, Account], "accounts": list[Account]}
    noon = datetime.datetime(2030, 1, 1, 12, tzinfo=zoneinfo.ZoneInfo("Europe/Paris"))
    first = machine_of(**types, unrelated=list[int])
    first.instance.accounts.append(first.instance.slots.setdefault(noon, account(logins=3)))
    state = deployed(first, **types).instance
    assert state.slots[noon] is state.accounts[0]
    assert state.slots[noon]._logins == 3


def test_removing_most_fields_is_not_a_rename():
    class Named(Account):
        name: str = ""

    ticket = pydantic.create_model("Ticket", author=Named, assignee=Named, note=(str, ""), tag=(str, ""))
    first = machine_of(tickets=list[ticket])
    first.instance.tickets.append(ticket(author=Named(), assignee=Named()))
    first.instance.tickets[0].assignee._logins = 3
    smaller = pydantic.create_model("Ticket", author=Named)
    smaller.__former_fields__ = ("assignee",)
    second = deployed(first, tickets=list[smaller])
    assert second.instance.tickets[0].author._logins == 0


class Game(pydantic.BaseModel):
    home: list[Account]
    _host: Account | None = None

    def model_post_init(self, context):
        self._host = self.home[0]


class RenamedGame(pydantic.BaseModel):
    __former_fields__ = ("home",)
    hosts: list[Account]
    _host: Account | None = None

    @pydantic.model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"hosts": data["home"]} if "home" in data else data

    def model_post_init(self, context):
        self._host = self.hosts[0]


def test_a_derived_private_attribute_follows_a_renamed_field():
    first = machine_of(games=list[Game])
    first.instance.games.append(Game(home=[account()]))
    [game] = deployed(first, games=list[RenamedGame]).instance.games
    assert game._host is game.hosts[0]


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize("names", [("games", "accounts"), ("accounts", "games")])
def test_a_validator_cannot_rename_a_field_whose_models_have_stored_private_attributes(names, is_shared):
    types = dict.fromkeys(names, list[Account])
    first = machine_of(**types | {"games": list[Game]})
    first.instance.games.append(Game(home=[account(logins=3)]))
    if is_shared:
        first.instance.accounts += first.instance.games[0].home
    with pytest.raises(ValueError, match=r"home.*hosts.*copy them in a command"):
        deployed(first, **types | {"games": list[RenamedGame]})


def converting(convert):
    return pydantic.model_validator(mode="before")(classmethod(lambda _, data: convert(data)))


def renaming(old, new):
    return converting(lambda data: {new if name == old else name: value for name, value in data.items()})


def test_an_empty_derived_list_follows_a_renamed_field():
    class Cart(pydantic.BaseModel):
        items: list[str]
        _active: list[str]

        def model_post_init(self, context):
            self._active = self.items

    class RenamedCart(pydantic.BaseModel):
        __former_fields__ = ("items",)
        lines: list[str]
        _active: list[str]
        rename = renaming("items", "lines")

        def model_post_init(self, context):
            self._active = self.lines

    first = machine_of(carts=list[Cart])
    first.instance.carts.append(Cart(items=[]))
    [cart] = deployed(first, carts=list[RenamedCart]).instance.carts
    assert cart._active is cart.lines


def test_a_derived_private_attribute_follows_a_field_that_becomes_a_dict():
    class KeyedGame(pydantic.BaseModel):
        __former_fields__ = ("home",)
        seats: dict[str, Account]
        _host: Account | None = None
        convert = converting(lambda data: {"seats": {"host": data["home"][0]}} if "home" in data else data)

        def model_post_init(self, context):
            self._host = self.seats["host"]

    first = machine_of(games=list[Game])
    first.instance.games.append(Game(home=[account()]))
    [game] = deployed(first, games=list[KeyedGame]).instance.games
    assert game._host is game.seats["host"]


def test_a_class_can_derive_a_private_attribute_differently_after_a_rename():
    class CopyingGame(RenamedGame):
        def model_post_init(self, context):
            self._host = self.hosts[0].model_copy()

    first = machine_of(games=list[Game])
    first.instance.games.append(Game(home=[account()]))
    [game] = deployed(first, games=list[CopyingGame]).instance.games
    assert game._host == game.hosts[0]


def test_a_rename_does_not_reset_a_derived_private_attribute_that_a_command_has_changed():
    first = machine_of(games=list[Game])
    first.instance.games.append(game := Game(home=[account(), account()]))
    game._host = game.home[1]
    with pytest.raises(ValueError, match=r"RenamedGame\._host refers to an object in games"):
        deployed(first, games=list[RenamedGame])


def test_a_default_does_not_replace_an_object_in_a_removed_field():
    class Club(pydantic.BaseModel):
        __former_fields__ = ("teams",)
        name: str = ""
        _best: Team = Team("nobody")

    class ClubWithTeams(Club):
        teams: list[Team]

    first = machine_of(clubs=list[ClubWithTeams])
    first.instance.clubs.append(club := ClubWithTeams(teams=[Team("red")]))
    club._best = club.teams[0]
    with pytest.raises(ValueError, match=r"Club\._best refers to an object in clubs"):
        deployed(first, clubs=list[Club])


def test_a_rename_is_detected_although_another_class_has_both_names():
    audit = pydantic.create_model("Audit", user=str, customer=str, at=int)

    class Order(pydantic.BaseModel):
        user: Account
        audits: list[audit] = []

    class RenamedOrder(pydantic.BaseModel):
        __former_fields__ = ("user",)
        customer: Account
        audits: list[audit] = []
        rename = renaming("user", "customer")

    first = machine_of(orders=list[Order])
    first.instance.orders.append(Order(user=account(logins=3)))
    with pytest.raises(ValueError, match=r"user.*customer.*copy them in a command"):
        deployed(first, orders=list[RenamedOrder])


def test_a_validator_cannot_rename_a_field_whose_models_refer_to_other_objects():
    first = machine_of(teams=list[Team], games=list[Game])
    first.instance.teams.append(red := Team("red"))
    first.instance.games.append(Game(home=[account(team=red)]))
    with pytest.raises(ValueError, match=r"home.*hosts.*copy them in a command"):
        deployed(first, teams=list[Team], games=list[RenamedGame])


def test_a_validator_can_rename_a_field_whose_models_derive_their_references():
    class Season(pydantic.BaseModel):
        games: list[Game]

    class RenamedSeason(pydantic.BaseModel):
        __former_fields__ = ("games",)
        matches: list[Game]
        rename = renaming("games", "matches")

    first = machine_of(seasons=list[Season])
    first.instance.seasons.append(Season(games=[Game(home=[account()])]))
    [game] = deployed(first, seasons=list[RenamedSeason]).instance.seasons[0].matches
    assert game._host is game.home[0]


@pytest.mark.parametrize("names", [*itertools.permutations(["teams", "players", "captains"])])
@pytest.mark.parametrize("is_private", [False, True])
def test_a_returning_attribute_does_not_undo_a_change_to_a_shared_object(names, is_private):
    cls, field = (Account, "_team") if is_private else (Player, "team")
    types = dict.fromkeys(names, dict[str, cls]) | {"teams": dict[str, Team]}
    first = machine_of(**types)
    first.instance.teams.update(red=Team("red"), blue=Team("blue"))
    red = first.instance.teams["red"]
    ada = account(team=red) if is_private else Player(red)
    first.instance.players["ada"] = first.instance.captains["ada"] = ada
    second = deployed(first, teams=types["teams"], players=types["players"])
    setattr(second.instance.players["ada"], field, second.instance.teams["blue"])
    assert getattr(deployed(second, **types).instance.players["ada"], field).name == "blue"


def test_an_earlier_removal_does_not_change_an_attribute_that_is_removed_later():
    teams = dict[str, Team]
    first = machine_of(a=teams, b=teams, c=teams)
    first.instance.a["x"] = first.instance.b["x"] = first.instance.c["x"] = Team("old")
    second = deployed(first, a=teams, b=teams)
    second.instance.b["x"] = Team("new")
    assert deployed(deployed(second, a=teams), a=teams, b=teams).instance.b["x"].name == "new"


def test_attributes_that_were_removed_in_turn_return_with_their_shared_objects():
    types = {"teams": list[Team], "players": list[Player], "accounts": list[Account], "count": list[int]}
    first = machine_of(**types)
    first.instance.teams.append(red := Team("red"))
    first.instance.players.append(Player(red))
    first.instance.accounts.append(account(team=red))
    second = deployed(first, teams=list[Team], count=list[int])
    state = deployed(deployed(second, count=list[int]), **types).instance
    assert state.players[0].team is state.accounts[0]._team is state.teams[0]


@pytest.mark.parametrize("returns_first", [[], ["players"], ["captains"]])
@pytest.mark.parametrize("names", [*itertools.permutations(["players", "captains"])])
def test_attributes_that_were_removed_in_turn_return_with_their_last_values(names, returns_first):
    players = dict[str, Player]
    first = machine_of(**dict.fromkeys(names, players), count=int)
    red = Team("red")
    first.instance.players.update(ada=Player(red), bob=Player(red))
    first.instance.captains["bob"] = first.instance.players["bob"]
    second = deployed(first, players=players, count=int)
    second.instance.players["bob"].team = Team("blue")
    third = deployed(deployed(second, count=int), **dict.fromkeys(returns_first, players), count=int)
    state = deployed(third, **dict.fromkeys(names, players), count=int).instance
    assert state.players == {"ada": Player(red), "bob": Player(Team("blue"))}


@pytest.mark.parametrize("name", ["red", "crimson"])
def test_an_attribute_that_returns_last_shares_the_objects_that_it_had_not_changed(name):
    first = machine_of(early=list[Team], late=list[Team], count=int)
    first.instance.early.append(red := Team("red"))
    first.instance.late.append(red)
    second = deployed(first, late=list[Team], count=int)
    second.instance.late[0].name = name
    third = deployed(deployed(second, count=int), early=list[Team], count=int)
    state = deployed(third, early=list[Team], late=list[Team], count=int).instance
    assert (state.early, state.late) == ([Team("red")], [Team(name)])
    assert (state.early[0] is state.late[0]) == (name == "red")
    # The other attribute can also be removed again, as the last one returns.
    assert deployed(third, late=list[Team], count=int).instance.late == [Team(name)]


def without_accounts(cls=Account):
    """Return a machine whose removed accounts refer to the first of its teams."""
    first = machine_of(teams=list[Team], accounts=list[cls], count=int)
    first.instance.teams += [Team("red"), Team("blue")]
    first.instance.accounts += [cls(), cls()]
    for item in first.instance.accounts:
        item._team = first.instance.teams[0]
    return deployed(first, teams=list[Team], count=int)


@pytest.mark.parametrize("remaining", [{}, {"teams": list[Team]}])
@pytest.mark.parametrize("change_list", [list.reverse, list.clear])
def test_a_returning_private_attribute_keeps_its_object_if_the_list_has_changed(change_list, remaining):
    second = without_accounts()
    change_list(second.instance.teams)
    third = deployed(second, **remaining, count=int)
    ada, bob = deployed(third, teams=list[Team], accounts=list[Account], count=int).instance.accounts
    assert ada._team == Team("red")
    assert ada._team is bob._team


def test_a_private_attribute_keeps_its_object_if_the_attribute_with_it_returns_earlier():
    types = {"teams": list[Team], "accounts": list[Account], "count": int}
    first = machine_of(**types)
    first.instance.teams += [Team("red"), Team("blue")]
    first.instance.accounts.append(account(team=first.instance.teams[0]))
    third = deployed(deployed(first, count=int), teams=list[Team], count=int)
    third.instance.teams.reverse()
    assert deployed(third, **types).instance.accounts[0]._team == Team("red")


def test_a_returning_private_attribute_only_needs_a_type_if_its_object_was_deleted():
    class Untyped(pydantic.BaseModel):
        _team: Any = None

    types = {"teams": list[Team], "accounts": list[Untyped], "count": int}
    second = without_accounts(Untyped)
    second.instance.teams.reverse()
    state = deployed(second, **types).instance
    assert state.accounts[0]._team is state.teams[1]
    second.instance.teams.clear()
    with pytest.raises(ValueError, match=r"Untyped\._team refers to a Team.*annotate it"):
        deployed(second, **types)
    assert deployed(second, **types | {"accounts": list[Account]}).instance.accounts[0]._team == Team("red")


@pytest.mark.parametrize("removed", ["hosts", "accounts"])
def test_a_returning_list_shares_a_model_that_has_changed_and_moved(removed):
    types = {"hosts": list[Account], "accounts": list[Account]}
    [remaining] = types.keys() - {removed}
    first = machine_of(**types)
    first.instance.hosts.append(ada := account(logins=7))
    first.instance.accounts.append(ada)
    second = deployed(first, **{remaining: list[Account]})
    getattr(second.instance, remaining)[0]._logins += 1
    third = deployed(second, **{remaining: list[Account]})
    getattr(third.instance, remaining).insert(0, account())
    state = deployed(third, **types).instance
    assert getattr(state, removed)[0] is getattr(state, remaining)[1]
    assert getattr(state, removed)[0]._logins == 8


def test_a_returning_private_attribute_shares_an_object_that_has_changed():
    second = without_accounts()
    second.instance.teams[0].name = "crimson"
    state = deployed(second, teams=list[Team], accounts=list[Account], count=int).instance
    assert state.accounts[0]._team is state.teams[0]


def test_a_member_keeps_the_corrections_of_its_newer_value_when_it_loads_another_snapshot():
    types = {"teams": list[Team], "queue": list[Team], "accounts": list[Account]}
    first = machine_of(**types)
    state = first.instance
    state.teams += [Team("red"), Team("blue")]
    members = []
    for applied, team in enumerate(state.teams, 1):
        state.queue[:], state.accounts[:] = [team], [account(team=team)]
        first.applied = applied
        members.append(deployed(first, teams=list[Team]))
    earlier, later = members
    later.load(earlier.save())
    state = deployed(later, **types).instance
    assert state.queue[0] is state.teams[1]
    assert state.accounts[0]._team == Team("blue")


def test_a_place_in_an_attribute_that_was_removed_later_does_not_lead_into_a_changed_object():
    types = {"players": list[Player], "by_name": dict[str, Player], "teams": list[Team]}
    first = machine_of(**types)
    first.instance.players.append(ada := Player(Team("red")))
    first.instance.by_name["ada"] = ada
    first.instance.teams.append(ada.team)
    third = deployed(deployed(first, players=list[Player], by_name=dict[str, Player]), players=list[Player])
    third.instance.players[0].team = Team("blue")
    assert deployed(third, **types).instance.teams == [Team("red")]


def test_a_returning_attribute_does_not_get_the_successor_of_a_deleted_object():
    teams = dict[str, Team]
    first = machine_of(latest=teams, by_name=teams)
    first.instance.latest["ada"] = first.instance.by_name["red"] = Team("red")
    second = deployed(first, latest=teams)
    second.instance.latest["ada"] = Team("blue")
    assert deployed(second, latest=teams, by_name=teams).instance.by_name == {"red": Team("red")}


def test_attributes_that_return_together_do_not_change_a_current_private_attribute():
    types = {"teams": list[Team], "players": list[Player], "accounts": list[Account], "hosts": list[Account]}
    first = machine_of(**types)
    first.instance.teams.append(red := Team("red"))
    first.instance.accounts.append(ada := account(team=red))
    first.instance.hosts.append(ada)
    first.instance.players.append(Player(red))
    first.instance.accounts.append(bob := account(team=red))
    first.instance.hosts.append(bob)
    second = deployed(first, accounts=list[Account], teams=list[Team])
    for item in second.instance.accounts:
        item._team = None
    assert [item._team for item in deployed(second, **types).instance.accounts] == [None, None]


@pytest.mark.parametrize("names", [*itertools.permutations(["accounts", "archive"])])
def test_a_returning_model_keeps_its_private_attributes_if_it_was_deleted_elsewhere(names):
    types = dict.fromkeys(names, list[Account]) | {"teams": list[Team]}
    first = machine_of(**types)
    first.instance.teams.append(red := Team("red"))
    first.instance.accounts.append(ada := account(logins=3, team=red, friends=[account(logins=4)]))
    first.instance.archive.append(ada)
    second = deployed(first, accounts=list[Account], teams=list[Team])
    second.instance.accounts.clear()
    state = deployed(second, **types).instance
    [restored] = state.archive
    assert (restored._logins, restored._friends[0]._logins) == (3, 4)
    assert restored._team is state.teams[0]


def test_a_member_that_keeps_its_newer_value_keeps_the_sharing_inside_it():
    types = {"hosts": list[Account], "accounts": list[Account]}
    first = machine_of(**types)
    earlier = deployed(first, hosts=list[Account])
    first.instance.accounts += [account(logins=3)] * 2
    first.applied = 1
    later = deployed(first, hosts=list[Account])
    sizes = set()
    for _ in range(3):
        later.load(earlier.save())
        sizes.add(len(later.save()))
    one, other = deployed(later, **types).instance.accounts
    assert one is other
    assert one._logins == 3
    assert len(sizes) == 1


def test_removing_an_attribute_with_a_long_chain_of_private_lists_takes_linear_space():
    first = machine_of(accounts=list[Account], pinned=list[Account])
    for _ in range(400):
        first.instance.accounts.append(account(friends=first.instance.accounts[-1:]))
    first.instance.pinned.append(first.instance.accounts[-1])
    second = deployed(first, accounts=list[Account])
    assert len(second.save()) < 2 * len(first.save())
    state = deployed(second, accounts=list[Account], pinned=list[Account]).instance
    assert state.pinned[0]._friends[0] is state.accounts[-2]


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_lost_reference_only_prevents_a_return_if_the_old_copy_of_its_model_is_needed(is_deleted):
    types = {"accounts": list[Account], "index": list[Account]}
    first = machine_of(**types, teams=list[Team])
    first.instance.teams.append(red := Team("red"))
    first.instance.accounts.append(ada := account(team=red))
    first.instance.index.append(ada)
    second = deployed(first, accounts=list[Account], teams=list[Team])
    second.instance.accounts[0]._team = Team("red")
    third = deployed(second, accounts=list[Account])
    if is_deleted:
        third.instance.accounts.clear()
        with pytest.raises(ValueError, match=r"refers to an object in teams.*declare teams as it was"):
            deployed(third, **types)
        assert deployed(third, **types, teams=list[Team]).instance.index[0]._team == Team("red")
    else:
        state = deployed(third, **types).instance
        assert state.index[0] is state.accounts[0]


def test_an_old_private_value_that_does_not_fit_is_ignored_if_its_model_is_replaced():
    located = dataclasses.make_dataclass("Team", [("name", str), ("city", str)])

    class Migrated(pydantic.BaseModel):
        _team: located | None = None

    first = machine_of(accounts=list[Account], index=list[Account])
    first.instance.accounts.append(ada := account(team=Team("red")))
    first.instance.index.append(ada)
    second = deployed(first, accounts=list[Account])
    second.instance.accounts[0]._team = None
    third = deployed(second, accounts=list[Migrated])
    state = deployed(third, accounts=list[Migrated], index=list[Migrated]).instance
    assert state.index[0] is state.accounts[0]
    # With another class, the old copy stays in the state.
    with pytest.raises(ValueError, match=r"Migrated\._team.*city"):
        deployed(third, accounts=list[Account], index=list[Migrated])


class Node(pydantic.BaseModel):
    children: list[Node] = []
    _parent: Node | None = None


def test_an_index_of_a_tree_returns():
    first = machine_of(roots=list[Node], index=dict[str, Node])
    root = Node(children=[middle := Node(children=[leaf := Node()])])
    middle._parent, leaf._parent = root, middle
    first.instance.roots.append(root)
    first.instance.index["middle"] = middle
    state = deployed(deployed(first, roots=list[Node]), roots=list[Node], index=dict[str, Node]).instance
    assert state.index["middle"] is state.roots[0].children[0]
    assert state.index["middle"]._parent is state.roots[0]


TYPES = {
    f"{cls.__name__.lower()}_{kind}": container
    for cls in (Team, Player, Account)
    for kind, container in (("map", dict[int, cls]), ("list", list[cls]))
}


def items_of(state, name):
    container = getattr(state, name)
    return [*container.values()] if isinstance(container, dict) else container


def change(state, names, choose):
    """Add a new or an existing object to an attribute, and possibly give it another team."""

    def pick(cls):
        existing = [item for name in names for item in items_of(state, name) if type(item) is cls]
        if existing and choose.random() < 0.6:
            return choose.choice(existing)
        if cls is Account:
            friends = [pick(Account)] if choose.random() < 0.3 else []
            return account(logins=choose.randrange(3), team=pick(Team), friends=friends)
        return Team(choose.choice("ab")) if cls is Team else Player(pick(Team))

    name = choose.choice(names)
    item, container = pick(TYPES[name].__args__[-1]), getattr(state, name)
    if type(item) is not Team and choose.random() < 0.25:
        setattr(item, "team" if type(item) is Player else "_team", pick(Team))
    if isinstance(container, dict):
        container[choose.randrange(2)] = item
    else:
        container.insert(choose.randint(0, len(container)), item)


def graph_of(state, names):
    """Describe the values in some attributes, and which of them are the same object."""
    numbers = {}

    def describe(item):
        number = numbers.setdefault(id(item), len(numbers))
        if type(item) is Account:
            return number, item._logins, describe(item._team), [*map(describe, item._friends)]
        return number, describe(item.team) if type(item) is Player else item and item.name

    return [[*map(describe, items_of(state, name))] for name in names]


def accounts_of(state, names):
    found = [item for name in names for item in items_of(state, name) if type(item) is Account]
    for item in found:  # also visits the accounts that the loop appends
        found += item._friends
    return found


def is_stored(team, state, names):
    """Return whether a team is in some attributes, apart from private attributes."""
    return any(getattr(item, "team", item) is team for name in names for item in items_of(state, name))


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(70))
def test_generated_states_keep_their_other_attributes(seed):
    choose = random.Random(seed)
    names = choose.sample([*TYPES], len(TYPES))
    removed = choose.choice(names)
    remaining = {name: TYPES[name] for name in names if name != removed}
    first = machine_of(**{name: TYPES[name] for name in names})
    for _ in range(14):
        change(first.instance, names, choose)
    for item in accounts_of(
        first.instance, names
    ):  # an object that only the removed attribute has needs a copy
        if not is_stored(item._team, first.instance, remaining):
            item._team = dataclasses.replace(item._team)
    second = deployed(first, **remaining)
    assert graph_of(second.instance, remaining) == graph_of(first.instance, remaining)
    for _ in range(6):
        change(second.instance, [*remaining], choose)
    for declared in remaining, names:
        third = deployed(second, **{name: TYPES[name] for name in declared})
        assert graph_of(third.instance, remaining) == graph_of(second.instance, remaining)


def values_of(state, name):
    """Describe the values in an attribute, regardless of which are the same object."""

    def describe(item):
        if type(item) is Account:
            return item._logins, item._team, [*map(describe, item._friends)]
        return item

    return [*map(describe, items_of(state, name))]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(70))
def test_generated_attributes_keep_their_values_through_removals_and_returns(seed):
    choose = random.Random(seed)
    names = choose.sample([*TYPES], len(TYPES))
    machine = machine_of(**{name: TYPES[name] for name in names})
    for _ in range(14):
        change(machine.instance, names, choose)
    # This attribute is never removed, so no private attribute loses its team.
    machine.instance.team_list += [item._team for item in accounts_of(machine.instance, names)]
    expected = {name: values_of(machine.instance, name) for name in names}
    for share in 0.5, 0.5, 0.5, 1:
        declared = [name for name in names if name == "team_list" or choose.random() < share]
        machine = deployed(machine, **{name: TYPES[name] for name in declared})
        for name in declared:
            assert values_of(machine.instance, name) == expected[name]
