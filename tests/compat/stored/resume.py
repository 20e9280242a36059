"""Checks that the runs and checkpoints of earlier releases still open whole, and resume with the right result.

    .venv/bin/python tests/compat/stored/resume.py  # of the environment to be tested
    ... resume.py --make                               # makes run/ and expected.json anew, with that environment
    ... resume.py --make-loop NAME                     # makes NAME/ and NAME.json anew, one of LOOPS
    ... resume.py --only NAME                          # goes on from that one alone

Each checkpoint is resumed, mostly with three workers instead of two. What the job has loaded must be the stored state,
bit for bit. Its result must be the stored one; kernels that depend on the processor are turned off for that. Other last
bits pass only if all numbers are near, and another torch or the processor is the cause.
Exit status: 0 as promised, 1 not.
"""

import json
import math
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from array import array
from importlib import metadata
from pathlib import Path

from tokenizers import Tokenizer
lazy import transformers
lazy from stored_state import unequal_entries

HERE = Path(__file__).resolve().parent
ANYWHERE = {
    "ATEN_CPU_CAPABILITY": "default",
    "MKL_CBWR": "COMPATIBLE",
    "ONEDNN_MAX_CPU_ISA": "SSE41",
    "OPENBLAS_CORETYPE": "Nehalem",
    "NO_COLOR": "1",
}


def run_elaswave(place, *words, **variables):
    environment = {k: v for k, v in os.environ.items() if not k.startswith("ELASWAVE_")} | ANYWHERE | variables
    command = [str(Path(sys.executable).parent / "elaswave"), *words]
    return subprocess.run(command, cwd=place, env=environment, capture_output=True, text=True, timeout=400)


def elaswave(place, *words, **variables):
    done = run_elaswave(place, *words, **variables)
    if done.returncode:
        output = done.stdout[-1500:] + done.stderr[-1500:]
        print(f"BROKEN  elaswave {' '.join(words)} ended with {done.returncode}:\n{output}")
        raise SystemExit(1)
    return done.stdout


def newest(place):
    return json.loads(elaswave(place, "report", "latest", "--json"))


LOOPS = {
    "loop": "own_loop.py",
    "loop_31420480": "own_loop.py",
    "sharded_31420480": "own_sharded.py",
    "changing_e2133e52": "changing_loop.py",
    "accelerate_e2133e52": "plain_accelerate.py",
    "changing_f44ed1ab": "changing_loop.py",
    "trainer_f44ed1ab": "sharded_trainer.py",
    "tensor_parallel_df8a589d": "own_tensor_parallel.py",
    "zero_df8a589d": "zero_trainer.py",
    "ranks_ef0e3bf3": "ranks_accelerate.py",
    "lightning_d437bbdf": "ranks_lightning.py",
    "pipeline_1e123c04": "own_pipeline.py",
    "documents_1e123c04": "documents/job.toml",
    "best_7b0e9412": "own_best.py",
    "blend_7b0e9412": "blend/job.toml",
    "steered_471cb09e": "blend/steered.toml",
    "muon_05ba0b39": "muon/job.toml",
    "groups_28809884": "groups/job.toml",
    "changing_5d33b065": "changing_loop.py",
    "changing_python315": "changing_loop.py",
    "groups_python315": "groups/muon.toml",
    "life_fc1d955d": "life/job.toml",
}
"""Stored checkpoints of step 6, and the scripts that made them; `loop` is of 29bf59d."""
UNEDITED = {"plain_accelerate.py", "ranks_accelerate.py", "ranks_lightning.py"}
"""Scripts that take no settings: these go before the script's name, and a step stays that of two workers."""
TRAINERS = {"sharded_trainer.py", "zero_trainer.py"}
"""These save by themselves, and take their checkpoint as an argument."""
WORKERS = {"own_tensor_parallel.py": 4, "ranks_accelerate.py": 2, "ranks_lightning.py": 2}
"""How many workers go on from a checkpoint, where three can't, or would not be the same ranks."""
AS_BEFORE = {
    "pipeline_1e123c04": ("--training.clip_norm=1.0",),
    "documents_1e123c04": ("--data.source=tokens", "--data.path=joined.bin"),
}
"""Runs whose result was corrected since, with the settings that ask for the earlier one; see README.md."""
WARNING = "the checkpoint is of an earlier release"
BY_AUTO = {"changing_5d33b065", "changing_python315"}
"""`auto` resumes these, so it must know their script again."""
ON_STDLIB = {"muon_05ba0b39", "groups_28809884"}
"""These have read the standard library of Python 3.11. They are refused, and go on with other data as the job says."""
WITHOUT_MODEL = {"life_fc1d955d"}
"""Their model's folder and their earlier stage are gone, so they can only be resumed."""
MOVED_BY_ROUNDING = {"own_loop.py": ("/state/0.bias ", "/state/1.running_mean ")}
"""A bias before BatchNorm has only rounding errors for a gradient, which Adam turns into steps. The mean follows."""


def folder_of(name):
    return "checkpoint-6" if LOOPS[name] in TRAINERS else "step-00000006"


def run_script(place, script, *settings, workers=2, **variables):
    """Run a script, and return what it printed; or a config, and return its last loss and digest."""
    if script.endswith(".toml"):
        shutil.copytree((HERE / script).parent, place / Path(script).parent, dirs_exist_ok=True)
        elaswave(place, "launch", script, "--workers", str(workers), *settings, **variables)
        report = newest(place)
        return {
            "last": report["steps"]["last"],
            "loss": report["steps"]["final_loss"],
            "bits": report["digest"]["final"],
        }
    shutil.copy(HERE / script, place)
    if script in TRAINERS:
        resumed = [setting.partition("=")[2] for setting in settings if setting.startswith("--checkpoint.resume=")]
        told = elaswave(place, "run", "--workers", str(workers), script, *resumed, ELASWAVE_WORKERS="2", **variables)
    elif script in UNEDITED:
        told = elaswave(place, "run", "--workers", str(workers), *settings, script, ELASWAVE_WORKERS="2", **variables)
    else:
        told = elaswave(place, "run", "--workers", str(workers), script, *settings, **variables)
    lines = [line[line.index("{") :] for line in told.splitlines() if '{"first"' in line]
    if not lines:
        print(f"BROKEN  {script} {' '.join(settings)} has ended without printing its result:\n{told[-1500:]}")
        raise SystemExit(1)
    found = json.loads(lines[0])
    del found["first"]  # may be restored from the checkpoint
    return found


def differences(found, expected, tolerance, where=""):
    """The places at which two results differ; with a tolerance, digests and counts of right answers are left out."""
    if isinstance(expected, dict) and isinstance(found, dict) and found.keys() == expected.keys():
        keys = [key for key in expected if not (tolerance and key in ("bits", "right", "rights"))]
        return [one for key in keys for one in differences(found[key], expected[key], tolerance, f"{where}/{key}")]
    if isinstance(expected, list) and isinstance(found, list) and len(found) == len(expected):
        return [
            one
            for n, pair in enumerate(zip(found, expected, strict=True))
            for one in differences(*pair, tolerance, f"{where}/{n}")
        ]
    if (
        isinstance(expected, float)
        and isinstance(found, float)
        and abs(found - expected) <= tolerance * (1 + abs(expected))
    ):
        return []
    return [] if found == expected else [f"{where} is {found}, was {expected}"]


def join_documents(place):
    """Write the tokens that 0.5.0 made of the documents: joined without an end of text."""
    tokenizer = Tokenizer.from_file(str(HERE / "documents/model/tokenizer.json"))
    texts = [json.loads(line)["text"] for line in (HERE / "documents/rows.jsonl").read_text().splitlines()]
    (place / "joined.bin").write_bytes(array("H", [token for text in texts for token in tokenizer.encode(text).ids]))


def is_found_by_auto(place, name):
    """Return whether `auto` goes on from a checkpoint whose data has other tokens now, with one warning."""
    shutil.copytree(HERE / name, place / "searched")
    run_script(place, LOOPS[name], "--checkpoint.resume=auto", "--checkpoint.folder=searched", workers=2)
    report = newest(place)
    events = "".join(path.read_text() for path in (place / "runs/latest/events").glob("*.jsonl"))
    checks = {
        "auto goes on from step 6": report["steps"]["number"] == 6 and report["steps"]["last"] == 12,
        "no sample is lost": report["ok"] and not report["samples_lost"],
        "one warning says that results differ": events.count(WARNING) == 1 and "results will differ" not in events,
    }
    for what, holds in checks.items():
        tell(holds, f"{name}: with corrected tokens, {what}")
    return all(checks.values())


def tell(holds, what):
    print(f"{'holds ' if holds else 'BROKEN'}  {what}")
    return holds


def spying(place, name):
    """Return the variables with which a job writes what it has loaded."""
    return {"PYTHONPATH": str(HERE / "spy"), "LOADED_STATE": str(place / "loaded" / name)}


def is_loaded_whole(place, name, checkpoint):
    unequal = unequal_entries(checkpoint, place / "loaded" / name)
    if name in ON_STDLIB:
        unequal.remove("['place']['sources'][0]['identity']")
    return tell(
        not unequal, f"{name}: the loaded state has the stored bits" + "".join(f"; not {key}" for key in unequal[:6])
    )


def is_of_this_torch(checkpoint):
    versions = json.loads(next(checkpoint.rglob("elaswave.json")).read_text()).get("versions", {})
    return versions.get("torch", "").partition("+")[0] == metadata.version("torch").partition("+")[0]


def way_on(place, name, resume):
    """Resume a run whose data has changed, which must be refused; return the variables of the advised command."""
    shutil.copytree((HERE / LOOPS[name]).parent, place / Path(LOOPS[name]).parent, dirs_exist_ok=True)
    words = ["launch", LOOPS[name], "--workers", "3", resume]
    done = run_elaswave(place, *words)
    advice = re.search(r"files have changed since.* To go on anyway: (\w+)=(\w+) elaswave (.*)", done.stderr)
    if not tell(
        done.returncode and advice and shlex.split(advice[3]) == words, f"{name}: other data is refused in words"
    ):
        raise SystemExit(1)
    return {advice[1]: advice[2]}


def goes_on(place, name):
    """Go on from the checkpoint of step 6 of a loop, with three workers instead of two; returns whether all held."""
    script, checkpoint = LOOPS[name], HERE / name / folder_of(name)
    expected = json.loads((HERE / f"{name}.json").read_text())
    shutil.copytree(HERE / name, place / name)
    if name == "documents_1e123c04" and not is_found_by_auto(place, name):
        return False
    settings = AS_BEFORE.get(name, ())
    resume = [f"--checkpoint.resume={name}/{folder_of(name)}"]
    if name in BY_AUTO:
        resume = ["--checkpoint.resume=auto", f"--checkpoint.folder={name}", "--checkpoint.every_steps=6"]
    variables = spying(place, name) | (way_on(place, name, *resume) if name in ON_STDLIB else {})
    found = run_script(place, script, *resume, *settings, workers=WORKERS.get(script, 3), **variables)
    went_on = newest(place)["steps"]["number"] == 6 and found["last"] == 12
    if not (
        tell(went_on, f"{name}: its checkpoint of step 6 is gone on from") and is_loaded_whole(place, name, checkpoint)
    ):
        return False
    if name in ON_STDLIB:
        return tell(math.isfinite(found["loss"]), f"{name}: it trains on with this Python's library")
    if found == expected:
        return tell(True, f"{name}: it ends with the same bits")
    other = "; ".join(differences(found, expected, 0)[:3])
    if far := [
        line for line in differences(found, expected, 1e-3) if not line.startswith(MOVED_BY_ROUNDING.get(script, ()))
    ]:
        return tell(False, f"{name}: another result: {'; '.join(far[:6])}")
    if name not in WITHOUT_MODEL and is_of_this_torch(checkpoint) and run_script(place, script, *settings) == expected:
        return tell(False, f"{name}: other bits, and a new run has the stored ones, so the resume is at fault: {other}")
    return tell(True, f"{name}: other last bits, from another torch or processor: {other}")


def make_earlier_stage(place, script):
    """Write a model with biases in its routers, and train it on all files into the folder `earlier`."""
    config = transformers.AutoConfig.for_model(**json.loads((HERE / script).with_name("sizes.json").read_text()))
    model = transformers.AutoModelForCausalLM.from_config(config)
    for name, buffer in model.named_buffers():
        if name in model.state_dict():
            buffer.normal_()
    model.save_pretrained(place / "model")
    shutil.copy(HERE / "documents/model/tokenizer.json", place / "model")
    unset = ("--checkpoint.init=", "--checkpoint.init_keeps=[]", "--data.exclude=[]")
    run_script(place, script, *unset, "--checkpoint.every_steps=12", "--checkpoint.folder=earlier")


def make_loop(place, name):
    if name in WITHOUT_MODEL:
        make_earlier_stage(place, LOOPS[name])
    told = run_script(place, LOOPS[name], "--checkpoint.every_steps=6", "--checkpoint.folder=saved")
    (HERE / f"{name}.json").write_text(json.dumps(told, indent=1) + "\n")
    shutil.rmtree(HERE / name, ignore_errors=True)
    shutil.copytree(place / "saved" / folder_of(name), HERE / name / folder_of(name))
    print(f"made {HERE / name}")


def make(place):
    elaswave(place, "launch", "job.toml", "--workers", "2", "--faults", "kill.toml")
    folder, found = (place / "runs" / "latest").resolve(), newest(place)
    for spare in ("report.html", "trace.json", "report.json"):  # made from the events at any time
        (folder / spare).unlink()
    shutil.rmtree(folder / "logs", ignore_errors=True)
    shutil.rmtree(folder / "checkpoints" / "step-00000012")  # that of step 8 is to be gone on from
    shutil.rmtree(HERE / "run", ignore_errors=True)
    shutil.copytree(folder, HERE / "run")
    told = {
        "steps": found["steps"],
        "recoveries": len(found["recoveries"]),
        "ok": found["ok"],
        "samples_lost": found["samples_lost"],
        "digest": found["digest"]["final"],
    }
    (HERE / "expected.json").write_text(json.dumps(told, indent=1) + "\n")
    print(f"made {HERE / 'run'}: {told['digest']}, {told['recoveries']} recovery")


def main():
    with tempfile.TemporaryDirectory(prefix="stored-") as name:
        place = Path(name)
        for file in ("job.toml", "words.txt", "kill.toml"):
            shutil.copy(HERE / file, place)
        join_documents(place)
        if "--make" in sys.argv:
            make(place)
            return 0
        if "--make-loop" in sys.argv:
            make_loop(place, sys.argv[-1])
            return 0
        if "--only" in sys.argv:
            return int(not goes_on(place, sys.argv[-1]))
        broken = [name for name in LOOPS if not goes_on(place, name)]
        if broken:
            return 1
        expected = json.loads((HERE / "expected.json").read_text())
        (place / "runs").mkdir(exist_ok=True)
        shutil.copytree(HERE / "run", place / "runs" / "old")
        old = json.loads(elaswave(place, "report", "old", "--json"))
        same = [
            old["digest"]["final"] == expected["digest"],
            old["steps"]["losses"] == expected["steps"]["losses"],
            len(old["recoveries"]) == expected["recoveries"],
            old["ok"] == expected["ok"],
        ]
        elaswave(
            place, "launch", "job.toml", "--workers", "3", "--checkpoint.resume", "runs/old", **spying(place, "run")
        )
        found = newest(place)["steps"]
        loss = expected["steps"]["final_loss"]
        of_two_torches = HERE / "changing_5d33b065", HERE / "changing_python315/step-00000006"
        checks = [
            tell(unequal_entries(*of_two_torches), "the comparison of states notices last bits"),
            tell(all(same), "the events of the stored run tell what they told"),
            tell(found["number"] == 4 and found["last"] == 12, "its checkpoint of step 8 is gone on from"),
            is_loaded_whole(place, "run", HERE / "run/checkpoints/step-00000008"),
            tell(abs(found["final_loss"] - loss) < 1e-3, f"its last loss is {found['final_loss']}, and was {loss}"),
        ]
        return int(not all(checks))


if __name__ == "__main__":
    sys.exit(main())
