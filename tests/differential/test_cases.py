"""Tests of what the seeds of the differential test cover."""

from tests.differential import cases, scripts

CASES = [cases.draw(seed) for seed in range(200)]


def test_the_default_seeds_use_every_idiom_and_every_place():
    assert {idiom.name for case in CASES for idiom in case.idioms} == cases.IDIOMS.keys()
    assert {case.kill.place for case in CASES} == cases.PLACES.keys()


def test_every_script_compiles_and_has_all_code_of_its_idioms():
    for case in CASES:
        compile(source := scripts.compose(case), "train.py", "exec")
        for idiom in case.idioms:
            blocks = [code for slot, code in idiom.add.items() if slot != "keep" or case.kind == "own"]
            for line in "\n".join([*blocks, *idiom.replace.values()]).splitlines():
                for piece in scripts.SLOT.sub("\n", line).splitlines():
                    assert piece.strip() in source, idiom.name
