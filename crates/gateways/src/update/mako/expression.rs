//! Translates the Python expressions in a haproxy-autoscale Mako template to Jinja, the syntax of hafleet's template
//! engine.
//!
//! The parser uses recursive descent and accepts only a subset of Python. No Python code is executed.

use super::attributes;
use super::lexer::Token;

/// A translated expression: its Jinja source text and its inferred type.
#[derive(Debug, Clone)]
pub(super) struct Expr {
    pub(super) text: String,
    pub(super) kind: ValueType,
}

/// The inferred type of a value, which determines the attributes and methods that it supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueType {
    /// The map from the name of each EC2 security group to the instances in that group.
    Groups,
    GroupName,
    Instances,
    Instance,
    Region,
    Tags,
    Text,
    /// Mako's `loop` variable inside a `% for` block.
    Loop,
    /// A sequence of (group name, instances) pairs.
    Pairs,
    /// Any other or unknown type, such as a number or a boolean.
    Other,
}

impl Expr {
    pub(super) fn new(text: String, kind: ValueType) -> Self {
        Self { text, kind }
    }
}

impl ValueType {
    /// Returns the common type of two operands, or `Other` if their types differ.
    fn common_with(self, other: Self) -> Self {
        if self == other { self } else { Self::Other }
    }

    /// Returns the type of the items that a `for` loop yields.
    pub(super) fn element(self) -> Self {
        match self {
            Self::Groups => Self::GroupName,
            Self::Instances => Self::Instance,
            _ => Self::Other,
        }
    }
}

pub(super) struct Scope<'a> {
    /// The template's variables, in order of definition.
    pub(super) variables: &'a [(String, ValueType)],
    pub(super) is_in_loop: bool,
    /// The security groups given on the command line.
    pub(super) groups: &'a [&'a str],
}

/// The prefix of translated variable names. It prevents collisions with the template engine's own variables.
pub(super) const VARIABLE_PREFIX: &str = "m_";

/// Translates `tokens`, which must form exactly one expression.
pub(super) fn parse(tokens: &[Token], scope: &Scope<'_>) -> Result<Expr, String> {
    let has_keyword = |name: &str| {
        tokens
            .iter()
            .any(|token| matches!(token, Token::Name(actual) if actual == name))
    };
    // Reject list comprehensions and lambdas up front, with a better message than the parser would give.
    if has_keyword("for") {
        return Err(
            "list comprehensions are not supported; use `% for … :` and `% if … :` around the lines"
                .to_owned(),
        );
    }
    if has_keyword("lambda") {
        return Err("`lambda` is not supported; instances are always sorted by ID, with or without sorted(…)".to_owned());
    }
    let mut parser = Parser {
        tokens,
        position: 0,
        scope,
        depth: 0,
    };
    let expr = parser.expression()?;
    match parser.next() {
        None => Ok(expr),
        Some(token) => Err(format!("unexpected {}", display_token(token))),
    }
}

/// The maximum nesting of expressions. It bounds the parser's recursion.
const MAX_DEPTH: usize = 32;

/// A parser with one method per precedence level, from `expression` (loosest) to `atom` (tightest).
struct Parser<'a> {
    tokens: &'a [Token],
    position: usize,
    scope: &'a Scope<'a>,
    depth: usize,
}

fn display_token(token: &Token) -> String {
    match token {
        Token::Name(text) | Token::Number(text) => text.clone(),
        Token::Str(text) => format!("{text:?}"),
        Token::Punct(punct) => (*punct).to_owned(),
    }
}

/// Quotes `text` as a Jinja string literal. The template engine accepts JSON escapes.
pub(super) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl Parser<'_> {
    fn peek(&self) -> Option<&Token> {
        self.tokens.get(self.position)
    }

    fn next(&mut self) -> Option<&Token> {
        self.position += 1;
        self.tokens.get(self.position - 1)
    }

    fn eat_punct(&mut self, punct: &str) -> bool {
        let is_match = matches!(self.peek(), Some(Token::Punct(actual)) if *actual == punct);
        self.position += usize::from(is_match);
        is_match
    }

    fn eat_keyword(&mut self, name: &str) -> bool {
        let is_match = matches!(self.peek(), Some(Token::Name(actual)) if actual == name);
        self.position += usize::from(is_match);
        is_match
    }

    fn expect(&mut self, punct: &str) -> Result<(), String> {
        if self.eat_punct(punct) {
            return Ok(());
        }
        Err(match self.peek() {
            Some(token) => format!("expected {punct} before {}", display_token(token)),
            None => format!("expected {punct} at the end of the expression"),
        })
    }

    fn expression(&mut self) -> Result<Expr, String> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err("brackets are nested too deeply".to_owned());
        }
        let value = self.disjunction()?;
        let expr = if self.eat_keyword("if") {
            let condition = self.disjunction()?;
            if !self.eat_keyword("else") {
                return Err("a conditional expression needs an `else`".to_owned());
            }
            let else_value = self.expression()?;
            let kind = value.kind.common_with(else_value.kind);
            let text = format!(
                "({} if {} else {})",
                value.text, condition.text, else_value.text
            );
            Expr::new(text, kind)
        } else {
            value
        };
        self.depth -= 1;
        Ok(expr)
    }

    fn disjunction(&mut self) -> Result<Expr, String> {
        let mut left = self.conjunction()?;
        while self.eat_keyword("or") {
            let right = self.conjunction()?;
            left = binary(&left, "or", &right);
        }
        Ok(left)
    }

    fn conjunction(&mut self) -> Result<Expr, String> {
        let mut left = self.negation()?;
        while self.eat_keyword("and") {
            let right = self.negation()?;
            left = binary(&left, "and", &right);
        }
        Ok(left)
    }

    fn negation(&mut self) -> Result<Expr, String> {
        let mut negations = 0;
        while self.eat_keyword("not") {
            negations += 1;
        }
        let expr = self.comparison()?;
        // Reduce a chain of `not`s to one or two. They do not cancel out, because `not not x` makes `x` a boolean.
        Ok(match negations {
            0 => expr,
            count if count % 2 == 1 => Expr::new(format!("(not {})", expr.text), ValueType::Other),
            _ => Expr::new(format!("(not (not {}))", expr.text), ValueType::Other),
        })
    }

    fn comparison(&mut self) -> Result<Expr, String> {
        let left = self.sum()?;
        let Some(operator) = self.eat_comparison_operator() else {
            return Ok(left);
        };
        let right = self.sum()?;
        if self.eat_comparison_operator().is_some() {
            return Err(
                "chained comparisons are not supported; join separate comparisons with `and`"
                    .to_owned(),
            );
        }
        Ok(binary(&left, operator, &right))
    }

    /// Consumes a Python comparison operator, and returns its Jinja equivalent.
    fn eat_comparison_operator(&mut self) -> Option<&'static str> {
        for punct in ["==", "!=", "<=", ">=", "<", ">"] {
            if self.eat_punct(punct) {
                return Some(punct);
            }
        }
        if self.eat_punct("<>") {
            return Some("!=");
        }
        if self.eat_keyword("in") {
            return Some("in");
        }
        if self.eat_keyword("is") {
            return Some(if self.eat_keyword("not") { "!=" } else { "==" });
        }
        let is_followed_by_in =
            matches!(self.tokens.get(self.position + 1), Some(Token::Name(name)) if name == "in");
        if is_followed_by_in && self.eat_keyword("not") {
            // Skip the `in`.
            self.position += 1;
            return Some("not in");
        }
        None
    }

    fn sum(&mut self) -> Result<Expr, String> {
        let mut left = self.product()?;
        loop {
            let operator = if self.eat_punct("+") {
                "+"
            } else if self.eat_punct("-") {
                "-"
            } else {
                return Ok(left);
            };
            let right = self.product()?;
            let kind = left.kind.common_with(right.kind);
            left = Expr::new(binary(&left, operator, &right).text, kind);
        }
    }

    fn product(&mut self) -> Result<Expr, String> {
        let starts_with_string_literal = matches!(self.peek(), Some(Token::Str(_)));
        let mut left = self.unary()?;
        loop {
            if self.eat_punct("%") {
                // In Python, `%` is string formatting if the left operand is a string. Otherwise it is the remainder.
                if starts_with_string_literal || left.kind == ValueType::Text {
                    let values = self.format_arguments()?;
                    left = Expr::new(
                        format!("({} | format({values}))", left.text),
                        ValueType::Text,
                    );
                    continue;
                }
                let right = self.unary()?;
                left = binary(&left, "%", &right);
            } else if self.eat_punct("*") {
                let right = self.unary()?;
                left = binary(&left, "*", &right);
            } else if self.eat_punct("//") {
                let right = self.unary()?;
                left = binary(&left, "//", &right);
            } else if self.eat_punct("/") {
                return Err(
                    "the operator / is not supported; use // for integer division".to_owned(),
                );
            } else {
                return Ok(left);
            }
        }
    }

    /// Parses the operands of string formatting: `'…' % (a, b)` or `'…' % a`.
    fn format_arguments(&mut self) -> Result<String, String> {
        if !self.eat_punct("(") {
            return Ok(self.unary()?.text);
        }
        Ok(comma_separated(&self.expression_list(")")?))
    }

    fn unary(&mut self) -> Result<Expr, String> {
        if self.eat_punct("-") {
            let expr = self.postfix()?;
            return Ok(Expr::new(format!("(-{})", expr.text), ValueType::Other));
        }
        self.postfix()
    }

    fn postfix(&mut self) -> Result<Expr, String> {
        let mut expr = self.atom()?;
        loop {
            if self.eat_punct(".") {
                let Some(Token::Name(name)) = self.next().cloned() else {
                    return Err("expected a name after the dot".to_owned());
                };
                expr = if self.eat_punct("(") {
                    let arguments = self.expression_list(")")?;
                    translate_method_call(&expr, &name, &arguments)?
                } else {
                    attributes::translate_attribute_access(&expr, &name)?
                };
            } else if self.eat_punct("[") {
                let index = self.expression()?;
                if self.eat_punct(":") {
                    return Err(
                        "slices ([a:b]) are not supported; use `% if loop.index < …:`".to_owned(),
                    );
                }
                self.expect("]")?;
                expr = self.translate_subscript(&expr, &index)?;
            } else {
                return Ok(expr);
            }
        }
    }

    fn translate_subscript(&self, base: &Expr, index: &Expr) -> Result<Expr, String> {
        let kind = match base.kind {
            ValueType::Groups => {
                self.check_group(&index.text)?;
                ValueType::Instances
            }
            ValueType::Instances => ValueType::Instance,
            ValueType::Tags | ValueType::Text => ValueType::Text,
            _ => ValueType::Other,
        };
        Ok(Expr::new(format!("{}[{}]", base.text, index.text), kind))
    }

    /// Checks that the security group in `instances['GROUP']` was given on the command line. `index` is the translated
    /// text between the brackets. Only a string literal can be checked, and only a literal parses as a JSON string.
    fn check_group(&self, index: &str) -> Result<(), String> {
        let Ok(name) = serde_json::from_str::<String>(index) else {
            return Ok(());
        };
        if self.scope.groups.contains(&name.as_str()) {
            return Ok(());
        }
        Err(format!(
            "the security group {name:?} is not listed in --security-group ({}); add it there",
            self.scope.groups.join(", ")
        ))
    }

    fn atom(&mut self) -> Result<Expr, String> {
        match self.next().cloned() {
            Some(Token::Number(number)) => {
                let is_number = number.bytes().all(|digit| digit.is_ascii_digit());
                if !is_number {
                    return Err(format!("{number} is not a decimal integer"));
                }
                Ok(Expr::new(number, ValueType::Other))
            }
            Some(Token::Str(mut text)) => {
                // Python concatenates adjacent string literals.
                while let Some(Token::Str(more)) = self.peek() {
                    text += more;
                    self.position += 1;
                }
                Ok(Expr::new(quoted(&text), ValueType::Text))
            }
            Some(Token::Punct("(")) => {
                let expr = self.expression()?;
                self.expect(")")?;
                Ok(Expr::new(format!("({})", expr.text), expr.kind))
            }
            Some(Token::Punct("[")) => {
                let items = self.expression_list("]")?;
                Ok(Expr::new(format!("[{}]", comma_separated(&items)), ValueType::Other))
            }
            Some(Token::Punct("{")) => Err(
                "dictionaries are not supported; use `% if … elif …`, or put the value in an instance tag"
                    .to_owned(),
            ),
            Some(Token::Name(name)) => {
                if self.eat_punct("(") {
                    self.function_call(&name)
                } else {
                    self.translate_name(&name)
                }
            }
            Some(Token::Punct(punct)) => Err(format!("expected a value before {punct}")),
            None => Err("expected a value at the end of the expression".to_owned()),
        }
    }

    fn translate_name(&self, name: &str) -> Result<Expr, String> {
        let constant = match name {
            "None" => Some("none"),
            "True" => Some("true"),
            "False" => Some("false"),
            _ => None,
        };
        if let Some(constant) = constant {
            return Ok(Expr::new(constant.to_owned(), ValueType::Other));
        }
        // The latest definition of a name shadows earlier ones.
        let variables = self.scope.variables.iter().rev();
        if let Some((_, kind)) = variables.clone().find(|(variable, _)| variable == name) {
            return Ok(Expr::new(format!("{VARIABLE_PREFIX}{name}"), *kind));
        }
        match name {
            // The Mako variable `instances` maps security groups to instances. In Jinja, that map is named `groups`.
            "instances" => Ok(Expr::new("groups".to_owned(), ValueType::Groups)),
            "loop" if self.scope.is_in_loop => Ok(Expr::new("loop".to_owned(), ValueType::Loop)),
            _ => {
                let mut available: Vec<_> =
                    variables.map(|(variable, _)| variable.as_str()).collect();
                available.push("instances");
                Err(format!(
                    "undefined variable {name} (available: {}); for HAProxy's own ${{{name}}}, write <%text>${{{name}}}</%text>",
                    available.join(", ")
                ))
            }
        }
    }

    /// Parses and translates a call of the function `name`. The opening parenthesis has been consumed.
    fn function_call(&mut self, name: &str) -> Result<Expr, String> {
        let arguments = self.expression_list(")")?;
        let as_jinja_filter = |filter: &str, kind| match arguments.as_slice() {
            [argument] => Ok(Expr::new(format!("({} | {filter})", argument.text), kind)),
            _ => Err(format!("{name}() supports exactly one argument")),
        };
        let kind = arguments
            .first()
            .map_or(ValueType::Other, |argument| argument.kind);
        match name {
            "len" => as_jinja_filter("length", ValueType::Other),
            "str" | "unicode" => as_jinja_filter("string", ValueType::Text),
            "int" => as_jinja_filter("int", ValueType::Other),
            "reversed" => as_jinja_filter("reverse", kind),
            "list" => as_jinja_filter("list", kind),
            // Instances and groups need no sorting, because they are already ordered by ID and by name.
            "sorted" if kind == ValueType::Instances => as_jinja_filter("list", kind),
            "sorted" if kind == ValueType::Groups => as_jinja_filter("list", ValueType::Groups),
            "sorted" => as_jinja_filter("sort", kind),
            "range" => Ok(Expr::new(
                format!("range({})", comma_separated(&arguments)),
                ValueType::Other,
            )),
            "enumerate" => Err(
                "enumerate(…) is supported only in a loop, such as `% for number, instance in enumerate(…):`"
                    .to_owned(),
            ),
            _ => Err(format!(
                "the function {name}() is not supported; use len, str, int, range, sorted, reversed, list or enumerate"
            )),
        }
    }

    /// Parses comma-separated expressions up to and including the delimiter `end`.
    fn expression_list(&mut self, end: &str) -> Result<Vec<Expr>, String> {
        let mut items = Vec::new();
        while !self.eat_punct(end) {
            let is_keyword_argument =
                self.tokens.get(self.position + 1) == Some(&Token::Punct("="));
            if is_keyword_argument {
                return Err("keyword arguments (name=…) are not supported; remove them".to_owned());
            }
            items.push(self.expression()?);
            if !self.eat_punct(",") {
                self.expect(end)?;
                break;
            }
        }
        Ok(items)
    }
}

fn binary(left: &Expr, operator: &str, right: &Expr) -> Expr {
    Expr::new(
        format!("({} {operator} {})", left.text, right.text),
        ValueType::Other,
    )
}

fn comma_separated(exprs: &[Expr]) -> String {
    let texts: Vec<_> = exprs.iter().map(|expr| expr.text.as_str()).collect();
    texts.join(", ")
}

fn translate_method_call(base: &Expr, name: &str, arguments: &[Expr]) -> Result<Expr, String> {
    let text = &base.text;
    // A value of unknown type may be a mapping too.
    let is_mapping = matches!(
        base.kind,
        ValueType::Groups | ValueType::Tags | ValueType::Other
    );
    let (translation, kind) = match (name, arguments) {
        ("get", [key]) if is_mapping => (
            format!("({text}[{0}] if {0} in {text} else none)", key.text),
            ValueType::Other,
        ),
        ("get", [key, default]) if is_mapping => (
            format!(
                "({text}[{0}] if {0} in {text} else {1})",
                key.text, default.text
            ),
            default.kind,
        ),
        ("has_key", [key]) if is_mapping => (format!("({} in {text})", key.text), ValueType::Other),
        ("items" | "iteritems", []) if base.kind == ValueType::Groups => {
            (format!("({text} | items)"), ValueType::Pairs)
        }
        ("items" | "iteritems", []) if is_mapping => {
            (format!("({text} | items)"), ValueType::Other)
        }
        // Iterating over a mapping already yields its keys.
        ("keys" | "iterkeys", []) if base.kind == ValueType::Groups => {
            (text.clone(), ValueType::Groups)
        }
        ("keys" | "iterkeys", []) if is_mapping => (text.clone(), ValueType::Other),
        ("replace", [from, to]) => (
            format!("({text} | replace({}, {}))", from.text, to.text),
            ValueType::Text,
        ),
        ("lower", []) => (format!("({text} | lower)"), ValueType::Text),
        ("upper", []) => (format!("({text} | upper)"), ValueType::Text),
        ("strip", []) => (format!("({text} | trim)"), ValueType::Text),
        ("startswith", [part]) => (
            format!("({text} is startingwith({}))", part.text),
            ValueType::Other,
        ),
        ("endswith", [part]) => (
            format!("({text} is endingwith({}))", part.text),
            ValueType::Other,
        ),
        ("split", [part]) => (
            format!("({text} | split({}) | list)", part.text),
            ValueType::Other,
        ),
        ("join", [list]) => (format!("({} | join({text}))", list.text), ValueType::Text),
        _ => {
            return Err(format!(
                ".{name}() is not supported, or not with these arguments; tags support get and items, and strings \
                 support replace, lower, upper, strip, startswith, endswith, split and join"
            ));
        }
    };
    Ok(Expr::new(translation, kind))
}
