"""Finds the members of a model's union that a branch of an Avro union may stand for."""

from __future__ import annotations

from itertools import groupby

from reliamq.serializers.avro.tagged import Branch, Record
from reliamq.topics.models.schema_lookup import Member, Position

__all__ = ["rank_members"]


def rank_members(record: Record, branch: Branch, position: Position) -> list[list[Member]]:
    """Return the possible classes of a record, best first, in groups that fit equally well.

    A `Literal` field that all classes have decides first. Then a class with the record's name is the only choice, and
    one with the name of another branch is none. The remaining classes are ranked by their fields.
    """
    members = position.members
    tags = [name for name in members[0].literals if name in record and all(name in other.literals for other in members)]
    if tags and len(members) > 1:
        members = [member for member in members if all(record[tag] in member.literals[tag] for tag in tags)] or members
        if len(members) == 1:
            return [members]

    for name in branch.names:
        if named := [member for member in members if name in member.names]:
            members = named
            break
    else:
        if record.keys() == branch.fields:  # otherwise an upcast has made something else of it
            members = [member for member in members if branch.others.isdisjoint(member.names)]

    if len(members) == 1:
        return [members]

    def distance(member: Member) -> tuple[int, int]:
        return -member.count_fields(record), len(member.position.field_names)

    if exact := [member for member in members if distance(member) == (-len(record), len(record))]:
        return [exact]
    return [list(group) for _, group in groupby(sorted(members, key=distance), distance)]
