"""A tokenizer and a recursive-descent parser for PromQL, which also checks the types of operands and arguments."""

import ast
import difflib
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from orch_dashboard_panel.metric_names import plain
from orch_dashboard_panel.promql.syntax import (
    AGGREGATIONS,
    COMPARISONS,
    FUNCTIONS,
    OPTIONAL,
    SET_OPERATORS,
    WITH_PARAMETER,
    Aggregation,
    Binary,
    Call,
    Expression,
    Kind,
    Matcher,
    Matching,
    Negation,
    Number,
    QueryError,
    Selector,
    Text,
    kind_of,
)
from orch_dashboard_panel.safe_regex import PatternError, fully_matches

LENGTH_LIMIT = 10_000  # characters
DEPTH_LIMIT = 60
OPERATORS_LIMIT = 100  # each operator of a chain adds a level to the syntax tree, which is evaluated recursively
_UNITS_S: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0, "w": 604_800.0, "y": 31_536_000.0}
_DURATION = r"(?:\d+(?:ms|[smhdwy]))+(?![A-Za-z0-9_])"
_TOKENS: Final = re.compile(
    rf"""(?P<space>\s+|\#[^\n]*)
    |(?P<duration>{_DURATION})
    |(?P<number>0[xX][0-9a-fA-F]+|(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?(?![A-Za-z0-9_])|(?:[iI][nN][fF]|[nN][aA][nN])\b)
    |(?P<name>[A-Za-z_:][A-Za-z0-9_:]*)
    |(?P<text>"(?:[^"\\\n]|\\.)*"|'(?:[^'\\\n]|\\.)*'|`[^`]*`)
    |(?P<operator>==|!=|=~|!~|>=|<=|[-+*/%^=<>(){{}}\[\],:@])""",
    re.VERBOSE,
)
_LEVELS: tuple[frozenset[str], ...] = (
    frozenset({"or"}),
    frozenset({"and", "unless"}),
    COMPARISONS,
    frozenset({"+", "-"}),
    frozenset({"*", "/", "%"}),
)
_MATCHERS = frozenset({"=", "!=", "=~", "!~"})
_RESERVED = SET_OPERATORS | {"by", "without", "on", "ignoring", "group_left", "group_right", "bool", "offset"}


def parse(query: str) -> Expression:
    """Parse a PromQL query into a type-checked syntax tree. Raises QueryError if it is invalid or unsupported."""
    return _Parser(tokens(query)).query()


@dataclass(frozen=True, slots=True)
class Token:
    kind: str  # duration, number, name, text, operator, end
    text: str  # for a string literal: its value, without quotes
    position: int


def tokens(query: str) -> list[Token]:
    """Split a query into tokens, ending with an "end" token. Raises QueryError if it is invalid or too long."""
    if len(query) > LENGTH_LIMIT:
        raise QueryError(f"a query may have at most {LENGTH_LIMIT} characters", LENGTH_LIMIT)
    found = []
    position = 0
    while position < len(query):
        match = _TOKENS.match(query, position)
        if match is None:
            sign = query[position]
            raise QueryError("this text has no end" if sign in "\"'`" else f"{sign!r} is not valid here", position)
        kind = str(match.lastgroup)
        if kind != "space":
            text = _unquote(match[0], position) if kind == "text" else match[0]
            found.append(Token(kind, text, position))
        position = match.end()
    return [*found, Token("end", "the end", len(query))]


def seconds(duration: str) -> float:
    """Convert a PromQL duration to seconds: `1h30m` gives 5400."""
    parts = re.findall(r"(\d+)(ms|[smhdwy])", duration)
    return sum(float(amount) * _UNITS_S[unit] for amount, unit in parts)


def _unquote(quoted: str, position: int) -> str:
    if quoted[0] == "`":
        return quoted[1:-1]
    try:
        return str(ast.literal_eval(quoted))
    except (SyntaxError, ValueError) as error:
        raise QueryError(f"the text {quoted} has an invalid escape sequence", position) from error


class _Parser:
    def __init__(self, found: list[Token]) -> None:
        self._tokens = found
        self._next = 0
        self._depth = 0
        self._operators = 0

    # ---- levels

    def query(self) -> Expression:
        expression = self._expression()
        self._expect_kind("an operator or the end", "end")
        return expression

    def _expression(self, level: int = 0) -> Expression:
        if level == len(_LEVELS):
            return self._unary()
        self._enter()
        left = self._expression(level + 1)
        while self._peek().kind in ("operator", "name") and self._peek().text in _LEVELS[level]:
            operator = self._take_operator()
            as_bool, matching = self._modifiers(operator)
            left = _binary(operator, left, self._expression(level + 1), as_bool, matching)
        self._depth -= 1
        return left

    def _unary(self) -> Expression:
        sign = self._peek()
        if sign.kind != "operator" or sign.text not in "+-":
            return self._power()
        self._enter()
        self._take_operator()
        operand = self._unary()
        self._depth -= 1
        if kind_of(operand) not in (Kind.SCALAR, Kind.VECTOR):
            raise QueryError(f"{sign.text} needs a scalar or an instant vector", sign.position)
        return operand if sign.text == "+" else Negation(sign.position, operand)

    def _power(self) -> Expression:
        base = self._postfix()
        if not self._is("^"):
            return base
        operator = self._take_operator()
        as_bool, matching = self._modifiers(operator)
        self._enter()
        exponent = self._unary()
        self._depth -= 1
        return _binary(operator, base, exponent, as_bool, matching)

    def _postfix(self) -> Expression:
        expression = self._primary()
        while True:
            if self._is("["):
                expression = self._range(expression)
            elif self._is_word("offset"):
                expression = self._offset(expression)
            elif self._is("@"):
                raise QueryError("@ is not supported: give the query a time", self._peek().position)
            else:
                return expression

    def _primary(self) -> Expression:
        token = self._peek()
        if token.kind == "number":
            return Number(self._take().position, _number(token.text))
        if token.kind == "text":
            return Text(self._take().position, token.text)
        if self._skip("("):
            inner = self._expression()
            self._expect(")")
            return inner
        if self._is("{"):
            return self._selector(token.position, None)
        if token.kind == "name" and token.text not in _RESERVED:
            return self._named()
        raise QueryError(f"expected a value, not {token.text!r}", token.position)

    def _named(self) -> Expression:
        token = self._take()
        if token.text in AGGREGATIONS and (self._is("(") or self._is_word("by", "without")):
            return self._aggregation(token)
        if self._is("("):
            return self._call(token)
        return self._selector(token.position, token.text)

    # ---- selectors

    def _selector(self, position: int, name: str | None) -> Selector:
        matchers = [] if name is None else [Matcher("__name__", "=", name)]
        if self._is("{"):
            matchers += self._list("{", self._matcher, "}")
        if sum(m.label == "__name__" and m.operator == "=" for m in matchers) > 1:
            raise QueryError("the metric is named twice", position)
        if all(matcher.accepts("") for matcher in matchers):
            raise QueryError("this would select everything: name a metric or a label", position)
        return Selector(position, tuple(matchers))

    def _matcher(self) -> Matcher:
        label = self._expect_kind("a label", "name", "text")
        operator = self._peek()
        if label.kind == "text" and operator.text in (",", "}"):
            return Matcher("__name__", "=", label.text)  # {"orch.step.duration"}
        if operator.kind != "operator" or operator.text not in _MATCHERS:
            raise QueryError(f"expected =, !=, =~ or !~ after {label.text!r}, not {operator.text!r}", operator.position)
        self._take()
        value = self._expect_kind("a text in quotes", "text")
        if operator.text in ("=~", "!~"):
            try:
                fully_matches(value.text, "")
            except PatternError as error:
                message = f"{value.text!r} is not a valid regular expression: {error}"
                raise QueryError(message, value.position) from error
        return Matcher(label.text if label.text == "__name__" else plain(label.text), operator.text, value.text)

    def _range(self, expression: Expression) -> Selector:
        bracket = self._take()
        length = self._expect_kind("a length of time such as 5m", "duration")
        if self._peek().text.startswith(":"):
            raise QueryError("subqueries are not supported: record the inner query as a rule", self._peek().position)
        self._expect("]")
        if not isinstance(expression, Selector) or expression.range_s:
            raise QueryError("only a selector can have a range", bracket.position)
        if seconds(length.text) <= 0:
            raise QueryError("a range must be longer than zero", length.position)
        return Selector(expression.position, expression.matchers, seconds(length.text), expression.offset_s)

    def _offset(self, expression: Expression) -> Selector:
        word = self._take()
        sign = -1.0 if self._skip("-") else 1.0
        length = self._expect_kind("a length of time such as 5m", "duration")
        if not isinstance(expression, Selector):
            raise QueryError("offset must follow a selector directly", word.position)
        if expression.offset_s:
            raise QueryError("a selector can have only one offset", word.position)
        return Selector(expression.position, expression.matchers, expression.range_s, sign * seconds(length.text))

    # ---- calls

    def _call(self, name: Token) -> Call:
        if name.text not in FUNCTIONS:
            near = difflib.get_close_matches(name.text, [*FUNCTIONS, *AGGREGATIONS], n=1)
            guess = f"; did you mean {near[0]}?" if near else ""
            raise QueryError(f"there is no function {name.text!r} here{guess}", name.position)
        arguments = self._list("(", self._expression, ")")
        kinds, _ = FUNCTIONS[name.text]
        if len(arguments) == len(kinds) - 1 and name.text in OPTIONAL:
            arguments.append(OPTIONAL[name.text])
        if len(arguments) != len(kinds):
            raise QueryError(f"{name.text} takes {len(kinds)} arguments, not {len(arguments)}", name.position)
        for argument, kind in zip(arguments, kinds, strict=True):
            _check_kind(name.text, argument, kind)
        return Call(name.position, name.text, tuple(arguments))

    def _aggregation(self, name: Token) -> Aggregation:
        labels, without = self._grouping()
        arguments = self._list("(", self._expression, ")")
        if labels is None:
            labels, without = self._grouping()
        expected = 2 if name.text in WITH_PARAMETER else 1
        if len(arguments) != expected:
            raise QueryError(f"{name.text} takes {expected} arguments, not {len(arguments)}", name.position)
        _check_kind(name.text, arguments[-1], Kind.VECTOR)
        parameter = arguments[0] if expected == 2 else None
        if parameter is not None:
            _check_kind(name.text, parameter, Kind.SCALAR)
        return Aggregation(name.position, name.text, arguments[-1], parameter, labels or (), without)

    def _grouping(self) -> tuple[tuple[str, ...] | None, bool]:
        if not self._is_word("by", "without"):
            return None, False
        word = self._take().text
        return self._labels_after(word), word == "without"

    def _modifiers(self, operator: Token) -> tuple[bool, Matching]:
        as_bool = self._is_word("bool")
        if as_bool:
            word = self._take()
            if operator.text not in COMPARISONS:
                raise QueryError("bool must follow a comparison", word.position)
        if not self._is_word("on", "ignoring"):
            return as_bool, Matching()
        on = self._take().text == "on"
        labels = self._labels_after("on" if on else "ignoring")
        if not self._is_word("group_left", "group_right"):
            return as_bool, Matching(on, labels)
        group = self._take()
        if operator.text in SET_OPERATORS:
            raise QueryError(f"{group.text} cannot be used with {operator.text}", group.position)
        include = self._labels_after(group.text) if self._is("(") else ()
        return as_bool, Matching(on, labels, group.text.removeprefix("group_"), include)

    def _labels_after(self, word: str) -> tuple[str, ...]:
        labels = self._list("(", lambda: self._expect_kind(f"a label after {word}", "name", "text"), ")")
        return tuple(plain(label.text) for label in labels)

    # ---- tokens

    def _list[T](self, opening: str, parse_item: Callable[[], T], closing: str) -> list[T]:
        """Parse a comma-separated list between two brackets. A trailing comma is allowed."""
        self._expect(opening)
        items = []
        while not self._is(closing):
            items.append(parse_item())
            if not self._skip(","):
                break
        self._expect(closing)
        return items

    def _expect_kind(self, description: str, *kinds: str) -> Token:
        token = self._take()
        if token.kind not in kinds:
            raise QueryError(f"expected {description}, not {token.text!r}", token.position)
        return token

    def _peek(self) -> Token:
        return self._tokens[self._next]

    def _take(self) -> Token:
        token = self._peek()
        if token.kind != "end":
            self._next += 1
        return token

    def _take_operator(self) -> Token:
        self._operators += 1
        if self._operators > OPERATORS_LIMIT:
            message = f"a query may have at most {OPERATORS_LIMIT} operators: use an aggregation such as sum"
            raise QueryError(message, self._peek().position)
        return self._take()

    def _is(self, operator: str) -> bool:
        return self._peek().kind == "operator" and self._peek().text == operator

    def _is_word(self, *words: str) -> bool:
        return self._peek().kind == "name" and self._peek().text in words

    def _skip(self, operator: str) -> bool:
        """Take the next token if it is `operator`, and return whether it was."""
        if is_next := self._is(operator):
            self._take()
        return is_next

    def _expect(self, operator: str) -> None:
        if not self._skip(operator):
            raise QueryError(f"expected {operator!r}, not {self._peek().text!r}", self._peek().position)

    def _enter(self) -> None:
        self._depth += 1
        if self._depth > DEPTH_LIMIT * len(_LEVELS):
            raise QueryError("this is nested too deeply", self._peek().position)


def _binary(operator: Token, left: Expression, right: Expression, as_bool: bool, matching: Matching) -> Binary:
    kinds = (kind_of(left), kind_of(right))
    for side in kinds:
        if side not in (Kind.SCALAR, Kind.VECTOR):
            raise QueryError(f"{operator.text} needs scalars or instant vectors, not a {side}", operator.position)
    if operator.text in SET_OPERATORS and Kind.SCALAR in kinds:
        raise QueryError(f"{operator.text} needs instant vectors on both sides", operator.position)
    if operator.text in COMPARISONS and kinds == (Kind.SCALAR, Kind.SCALAR) and not as_bool:
        raise QueryError(f"between two scalars write {operator.text} bool", operator.position)
    if matching != Matching() and Kind.SCALAR in kinds:
        raise QueryError("on and ignoring need instant vectors on both sides", operator.position)
    return Binary(operator.position, operator.text, left, right, as_bool, matching)


def _check_kind(function: str, argument: Expression, expected: Kind) -> None:
    kind = kind_of(argument)
    if kind is expected:
        return
    hint = ": write x[5m]" if expected is Kind.RANGE and kind is Kind.VECTOR else ""
    raise QueryError(f"{function} needs {expected.with_article} here, not {kind.with_article}{hint}", argument.position)


def _number(text: str) -> float:
    return float(int(text, 16)) if text[:2].lower() == "0x" else float(text)
