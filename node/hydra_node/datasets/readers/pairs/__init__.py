"""Read pairs of answers to one prompt, with or without a verdict, in the layouts of the common public datasets.

`layouts` recognizes the columns by their names. For each row, `dialogues` separates the prompt from the two answers,
and `verdicts` says which answer won. `rows` joins these steps, and counts the rows that it leaves out.
"""
