"""The nodes of a PromQL syntax tree. Each has its position in the query, for error messages."""

from collections.abc import Mapping
from dataclasses import dataclass, fields, is_dataclass
from enum import StrEnum

from orch_dashboard_panel.safe_regex import fully_matches


class QueryError(ValueError):
    """A query cannot be parsed or evaluated. The message includes the position in the query."""

    def __init__(self, message: str, position: int) -> None:
        super().__init__(f"at character {position + 1}: {message}")
        self.position = position


class QueryTimeout(QueryError):
    """The evaluation of a query has reached its time limit."""


class Kind(StrEnum):
    """The type of a PromQL expression. The values are the names that Prometheus' error messages use."""

    SCALAR = "scalar"
    VECTOR = "instant vector"
    RANGE = "range vector"
    STRING = "string"

    @property
    def with_article(self) -> str:
        return f"an {self}" if self is Kind.VECTOR else f"a {self}"


@dataclass(frozen=True, slots=True)
class Matcher:
    """A condition on one label of a series or of an alert. A missing label counts as the empty string."""

    label: str  # "__name__", "alertname", or a label in its Prometheus form
    operator: str  # = != =~ !~
    value: str

    def accepts(self, value: str) -> bool:
        is_hit = fully_matches(self.value, value) if "~" in self.operator else value == self.value
        return is_hit != self.operator.startswith("!")

    def matches(self, labels: Mapping[str, str]) -> bool:
        return self.accepts(labels.get(self.label, ""))

    def __str__(self) -> str:
        return f'{self.label}{self.operator}"{self.value}"'


@dataclass(frozen=True, slots=True)
class Number:
    position: int
    value: float


@dataclass(frozen=True, slots=True)
class Text:
    position: int
    value: str


@dataclass(frozen=True, slots=True)
class Selector:
    position: int
    matchers: tuple[Matcher, ...]
    range_s: float = 0.0  # 0: an instant vector
    offset_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Negation:
    position: int
    operand: Expression


@dataclass(frozen=True, slots=True)
class Matching:
    """The vector matching clause of a binary operator: `on` or `ignoring`, and `group_left` or `group_right`."""

    on: bool = False  # True matches on `labels` only; False matches on all other labels
    labels: tuple[str, ...] = ()
    many: str = ""  # "left" (group_left), "right" (group_right) or "": one to one
    include: tuple[str, ...] = ()  # labels copied from the "one" side to the result


@dataclass(frozen=True, slots=True)
class Binary:
    position: int
    operator: str
    left: Expression
    right: Expression
    as_bool: bool = False
    matching: Matching = Matching()


@dataclass(frozen=True, slots=True)
class Aggregation:
    position: int
    operator: str
    operand: Expression
    parameter: Expression | None = None
    labels: tuple[str, ...] = ()
    without: bool = False


@dataclass(frozen=True, slots=True)
class Call:
    position: int
    function: str
    arguments: tuple[Expression, ...]


type Expression = Number | Text | Selector | Negation | Binary | Aggregation | Call

COMPARISONS = frozenset({"==", "!=", ">", "<", ">=", "<="})
SET_OPERATORS = frozenset({"and", "or", "unless"})
AGGREGATIONS = frozenset(
    {"sum", "avg", "min", "max", "count", "group", "stddev", "stdvar", "quantile", "topk", "bottomk"}
)
WITH_PARAMETER = frozenset({"quantile", "topk", "bottomk"})

R = Kind.RANGE
V = Kind.VECTOR
S = Kind.SCALAR
_RANGE_FUNCTIONS = (
    *("rate", "increase", "delta", "irate", "idelta", "deriv", "changes", "resets"),
    *(f"{what}_over_time" for what in ("avg", "min", "max", "sum", "count", "last", "first", "stddev", "stdvar")),
    *("present_over_time", "absent_over_time"),
)
_VECTOR_FUNCTIONS = ("absent", "abs", "ceil", "floor", "exp", "ln", "log2", "log10", "sqrt", "sgn", "timestamp")
FUNCTIONS: dict[str, tuple[tuple[Kind, ...], Kind]] = {  # name -> kinds of its arguments, kind of its result
    **dict.fromkeys(_RANGE_FUNCTIONS, ((R,), V)),
    **dict.fromkeys(_VECTOR_FUNCTIONS, ((V,), V)),
    "quantile_over_time": ((S, R), V),
    "predict_linear": ((R, S), V),
    "histogram_quantile": ((S, V), V),
    "clamp": ((V, S, S), V),
    "clamp_min": ((V, S), V),
    "clamp_max": ((V, S), V),
    "round": ((V, S), V),  # the second argument is optional
    "scalar": ((V,), S),
    "vector": ((S,), V),
    "time": ((), S),
}
OPTIONAL = {"round": Number(0, 1.0)}  # the default of each function's optional last argument


def kind_of(expression: Expression) -> Kind:
    match expression:
        case Number():
            return Kind.SCALAR
        case Text():
            return Kind.STRING
        case Selector():
            return Kind.RANGE if expression.range_s else Kind.VECTOR
        case Negation():
            return kind_of(expression.operand)
        case Aggregation():
            return Kind.VECTOR
        case Call():
            return FUNCTIONS[expression.function][1]
        case Binary():
            both = {kind_of(expression.left), kind_of(expression.right)}
            return Kind.SCALAR if both == {Kind.SCALAR} else Kind.VECTOR


def selectors_in(expression: Expression) -> list[Selector]:
    """Return all selectors within an expression."""
    found = []
    nodes: list[object] = [expression]
    while nodes:
        match nodes.pop():
            case Selector() as selector:
                found.append(selector)
            case tuple() as children:
                nodes += children
            case node if is_dataclass(node):
                nodes += [getattr(node, part.name) for part in fields(node)]
    return found
