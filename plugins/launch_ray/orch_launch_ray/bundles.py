"""Placement groups, which reserve the resources of several agents at once or not at all, in the Ray helper process."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from ray.util.placement_group import placement_group, placement_group_table, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from orch_launch_ray.store_actor import group_of

NODE_ID = "ray.io/node-id"  # a label of every node


def selector(excluded: Collection[str]) -> Mapping[str, str] | None:
    """Return the label selector for all nodes but those whose IDs are `excluded`, or None if there are none."""
    return {NODE_ID: f"!in({','.join(sorted(excluded))})"} if excluded else None


def reuse(store: Callable[..., Any], names: Sequence[str], excluded: Collection[str]) -> dict[str, object]:
    """Give vacant bundles to as many of the agents `names` as possible, and return their scheduling strategies.

    `store` calls a method of the job's store. The bundle of a lost node counts, because Ray moves it to another.
    """
    strategies: dict[str, object] = {}
    for group, index in store("vacant_bundles"):
        node = placement_group_table(group_of(group))["bundles_to_node_id"].get(index)
        if len(strategies) < len(names) and node not in excluded:
            name = names[len(strategies)]
            if store("take_bundle", group, index, name):
                strategies[name] = PlacementGroupSchedulingStrategy(group_of(group), index)
    return strategies


def create(
    store: Callable[..., Any], names: Sequence[str], reserved: Mapping[str, float], excluded: Collection[str]
) -> dict[str, object]:
    """Create a placement group with a bundle for each of the agents `names`, and return their scheduling strategies."""
    bundle = {resource: number for resource, number in reserved.items() if number}
    selectors = [{**nodes}] * len(names) if (nodes := selector(excluded)) else None
    group = placement_group([bundle] * len(names), "SPREAD", lifetime="detached", bundle_label_selector=selectors)
    try:
        store("add_group", group.id.hex(), names)
    except BaseException:
        remove_placement_group(group)  # nothing else knows it
        raise
    return {name: PlacementGroupSchedulingStrategy(group, index) for index, name in enumerate(names)}
