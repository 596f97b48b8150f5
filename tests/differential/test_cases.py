"""Tests of what the seeds of the differential test cover."""

from tests.differential import cases, scripts

CASES = [cases.draw(seed) for seed in range(200)]


def test_the_scripts_generated_from_the_default_seeds_cover_every_code_pattern_and_kill_location():
    assert {idiom.name for case in CASES for idiom in case.idioms} == cases.IDIOMS.keys()
    assert {case.kill.place for case in CASES} == cases.PLACES.keys()


def test_every_generated_script_compiles_and_contains_all_its_chosen_code_patterns():
    for case in CASES:
        compile(source := scripts.compose(case), "train.py", "exec")
        names = {idiom.name for idiom in case.idioms}
        for idiom in case.idioms:
            unused = {"keep"} if case.kind != "own" or "undeclared_state" in names else set()
            unused |= set() if "mean_over_tokens" in names else {"weigh"}
            blocks = [code for slot, code in (*idiom.add.items(), *idiom.replace.items()) if slot not in unused]
            for line in "\n".join(blocks).splitlines():
                for piece in scripts.SLOT.sub("\n", line).splitlines():
                    assert piece.strip() in source, idiom.name
