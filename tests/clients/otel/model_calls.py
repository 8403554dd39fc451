"""Calls of a model, directly and by an agent of Pydantic AI.

Arguments: a file with the manual's recipe, and the calls as (customer, model).
"""

import json
import runpy
import sys

import openai
from pydantic_ai import Agent

customer = runpy.run_path(sys.argv[1])["customer"]
Agent.instrument_all()


def weather() -> str:
    """Return the weather."""
    return "dry"


for name, model in json.loads(sys.argv[2]):
    with customer(name):
        openai.OpenAI().chat.completions.create(model=model, messages=[{"role": "user", "content": name}])
        Agent(f"openai-chat:{model}", tools=[weather]).run_sync(name)
