"""Causal consistency: anyone who sees an answer also sees the question. Unrelated writes are not ordered.

Questions are stored in Paris and answers in Tokyo, and Lima has a replica of each. Updates from Tokyo arrive faster, so
readers in Lima can see an answer before its question. To prevent this, each write carries the version that its author
had `seen`, and a replica holds it back until that version has arrived.

The cost is that each write carries its dependencies, and one slow link delays writes made elsewhere.
"""

import asyncio

import rpcfw
from examples.consistency.copies import Copy, follow, start, url
from examples.consistency.lesson import expect
from rpcfw.testing import Simulation


async def in_order(answers: Copy, tokyo: Copy) -> None:
    """Replicate from Tokyo, holding back each answer until the question it depends on has arrived."""
    async with rpcfw.connect(url("questions")) as client:
        await follow(answers, tokyo, ready=lambda note: client.stub(Copy).reach(note.after))


async def play(simulation: Simulation) -> None:
    """Ada asks, Ben answers and Carla reads. The second time, Ben sends the version that he has seen."""
    questions = (await start(simulation, {"questions": 2.0}, primary="paris"))["questions"]
    answers = (await start(simulation, {"answers": 0.1}, primary="tokyo", answers=in_order))["answers"]

    async def seen_after(copy: Copy, version: int) -> float:
        began = simulation.elapsed_s
        await copy.reach(version)
        return simulation.elapsed_s - began

    print("Ada asks in Paris. Ben reads that and answers in Tokyo. Carla reads both in Lima.\n")
    print("Ben says          Carla has the question after  the answer after")
    async with rpcfw.connect(url("paris")) as paris, rpcfw.connect(url("tokyo")) as tokyo:
        for says_seen in (False, True):
            question = await paris.stub(Copy).write("lunch?", "Lunch at noon?")
            metadata = {"seen": str(question)} if says_seen else {}
            answer = await rpcfw.with_options(tokyo.stub(Copy), metadata=metadata).write("lunch!", "Yes!")
            has_question, has_answer = await asyncio.gather(
                seen_after(questions, question), seen_after(answers, answer)
            )
            said = "what he has seen" if says_seen else "nothing"
            print(f"{said:16}  {has_question:26.1f} s  {has_answer:14.1f} s")
            expect(
                (has_question <= has_answer) == says_seen, f"Ben says {said}: the order is as the lesson says"
            )
