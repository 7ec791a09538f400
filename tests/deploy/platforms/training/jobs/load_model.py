"""Loads a model and its tokenizer from a directory, and prints a digest of the weights."""

import json
import sys

import ranks
from transformers import AutoModelForCausalLM, PreTrainedTokenizerFast

model = AutoModelForCausalLM.from_pretrained(sys.argv[1])
assert PreTrainedTokenizerFast.from_pretrained(sys.argv[1]).encode("word7") == [7]
ranks.say(json.dumps({"rank": 0, "weights": ranks.digest_of(model.parameters())}))
