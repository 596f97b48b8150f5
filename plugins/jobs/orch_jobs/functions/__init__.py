"""Jobs that run a function of the calling process, such as one from a notebook's cell.

Running the cells again would not give the live function: a cell may have been edited, a default may have been computed
from a variable that has changed since, and a class may have gained attributes. So the function and everything that it
refers to are pickled by value, as they are now. Only their code comes from source text, because orch must read the
source of a training loop. That text is accepted only if it compiles to the live code, and is copied into the script
that the workers run.
"""
