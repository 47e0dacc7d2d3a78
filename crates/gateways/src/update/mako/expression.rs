//! A recursive-descent parser that translates a subset of Python expressions to the template engine's syntax. Anything
//! outside the subset is rejected, and no Python is ever executed.

use super::names;
use super::words::Word;

/// A translated expression and its inferred type.
#[derive(Debug, Clone)]
pub(super) struct Code {
    pub(super) text: String,
    pub(super) kind: Kind,
}

/// The inferred type of a value, which determines the attributes and methods that it supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The map from security group names to their instances.
    Groups,
    GroupName,
    Instances,
    Instance,
    Region,
    Tags,
    Text,
    Loop,
    /// A sequence of (group name, instances) pairs.
    Pairs,
    Other,
}

impl Code {
    pub(super) fn new(text: String, kind: Kind) -> Self {
        Self { text, kind }
    }
}

impl Kind {
    /// Returns the type of the items that a `for` loop yields.
    pub(super) fn element(self) -> Self {
        match self {
            Self::Groups => Self::GroupName,
            Self::Instances => Self::Instance,
            _ => Self::Other,
        }
    }
}

/// The names that are visible to an expression.
pub(super) struct Known<'a> {
    /// The template's variables, in order of definition.
    pub(super) variables: &'a [(String, Kind)],
    pub(super) is_in_loop: bool,
    /// The security groups given on the command line.
    pub(super) groups: &'a [&'a str],
}

/// The prefix of translated variable names, which prevents collisions with the engine's own names.
pub(super) const PREFIX: &str = "m_";

/// Translates `tokens`, which must form exactly one expression.
pub(super) fn read(tokens: &[Word], scope: &Known<'_>) -> Result<Code, String> {
    let has_keyword = |name: &str| {
        tokens
            .iter()
            .any(|token| matches!(token, Word::Name(actual) if actual == name))
    };
    if has_keyword("for") {
        return Err(
            "lists are not made of others here: write `% for … :` and `% if … :` around the lines"
                .to_owned(),
        );
    }
    if has_keyword("lambda") {
        return Err("`lambda` is not known here: instances come in the order of their ids, as sorted(…) gives them".to_owned());
    }
    let mut parser = Reader {
        words: tokens,
        at: 0,
        known: scope,
        depth: 0,
    };
    let expr = parser.expression()?;
    match parser.next() {
        None => Ok(expr),
        Some(token) => Err(format!("{} is not expected here", shown(token))),
    }
}

/// Maximum nesting depth of an expression.
const MAX_DEPTH: usize = 32;

struct Reader<'a> {
    words: &'a [Word],
    at: usize,
    known: &'a Known<'a>,
    depth: usize,
}

fn shown(token: &Word) -> String {
    match token {
        Word::Name(text) | Word::Number(text) => text.clone(),
        Word::Text(text) => format!("{text:?}"),
        Word::Sign(punct) => (*punct).to_owned(),
    }
}

/// Quotes a string literal for the engine, which accepts JSON escapes.
pub(super) fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

impl Reader<'_> {
    fn peek(&self) -> Option<&Word> {
        self.words.get(self.at)
    }

    fn next(&mut self) -> Option<&Word> {
        self.at += 1;
        self.words.get(self.at - 1)
    }

    fn takes_sign(&mut self, punct: &str) -> bool {
        let is_match = matches!(self.peek(), Some(Word::Sign(actual)) if *actual == punct);
        self.at += usize::from(is_match);
        is_match
    }

    fn takes_name(&mut self, name: &str) -> bool {
        let is_match = matches!(self.peek(), Some(Word::Name(actual)) if actual == name);
        self.at += usize::from(is_match);
        is_match
    }

    fn expect(&mut self, punct: &str) -> Result<(), String> {
        if self.takes_sign(punct) {
            return Ok(());
        }
        Err(match self.peek() {
            Some(token) => format!("{punct} is expected before {}", shown(token)),
            None => format!("{punct} is missing at the end"),
        })
    }

    /// Parses a full expression, including the conditional `a if b else c`.
    fn expression(&mut self) -> Result<Code, String> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err("brackets are nested too deeply".to_owned());
        }
        let value = self.either()?;
        let expr = if self.takes_name("if") {
            let condition = self.either()?;
            if !self.takes_name("else") {
                return Err("an `if` within an expression needs an `else`".to_owned());
            }
            let other = self.expression()?;
            let kind = if value.kind == other.kind {
                value.kind
            } else {
                Kind::Other
            };
            let text = format!("({} if {} else {})", value.text, condition.text, other.text);
            Code::new(text, kind)
        } else {
            value
        };
        self.depth -= 1;
        Ok(expr)
    }

    fn either(&mut self) -> Result<Code, String> {
        let mut left = self.both()?;
        while self.takes_name("or") {
            let right = self.both()?;
            left = joined(&left, "or", &right);
        }
        Ok(left)
    }

    fn both(&mut self) -> Result<Code, String> {
        let mut left = self.negation()?;
        while self.takes_name("and") {
            let right = self.negation()?;
            left = joined(&left, "and", &right);
        }
        Ok(left)
    }

    fn negation(&mut self) -> Result<Code, String> {
        let mut count = 0;
        while self.takes_name("not") {
            count += 1;
        }
        let expr = self.comparison()?;
        Ok(match count {
            0 => expr,
            count if count % 2 == 1 => Code::new(format!("(not {})", expr.text), Kind::Other),
            _ => Code::new(format!("(not (not {}))", expr.text), Kind::Other),
        })
    }

    fn comparison(&mut self) -> Result<Code, String> {
        let left = self.sum()?;
        let Some(operator) = self.comparator() else {
            return Ok(left);
        };
        let right = self.sum()?;
        if self.comparator().is_some() {
            return Err("compare two values at a time, and join that with `and`".to_owned());
        }
        Ok(joined(&left, operator, &right))
    }

    fn comparator(&mut self) -> Option<&'static str> {
        for punct in ["==", "!=", "<=", ">=", "<", ">"] {
            if self.takes_sign(punct) {
                return Some(punct);
            }
        }
        if self.takes_sign("<>") {
            return Some("!=");
        }
        if self.takes_name("in") {
            return Some("in");
        }
        if self.takes_name("is") {
            return Some(if self.takes_name("not") { "!=" } else { "==" });
        }
        let is_not_in =
            matches!(self.words.get(self.at + 1), Some(Word::Name(name)) if name == "in");
        if is_not_in && self.takes_name("not") {
            self.at += 1;
            return Some("not in");
        }
        None
    }

    fn sum(&mut self) -> Result<Code, String> {
        let mut left = self.product()?;
        loop {
            let operator = match () {
                () if self.takes_sign("+") => "+",
                () if self.takes_sign("-") => "-",
                () => return Ok(left),
            };
            let right = self.product()?;
            let kind = if left.kind == right.kind {
                left.kind
            } else {
                Kind::Other
            };
            left = Code::new(joined(&left, operator, &right).text, kind);
        }
    }

    fn product(&mut self) -> Result<Code, String> {
        let is_text = matches!(self.peek(), Some(Word::Text(_)));
        let mut left = self.unary()?;
        loop {
            if self.takes_sign("%") {
                if is_text || left.kind == Kind::Text {
                    let values = self.formatted()?;
                    left = Code::new(format!("({} | format({values}))", left.text), Kind::Text);
                    continue;
                }
                let right = self.unary()?;
                left = joined(&left, "%", &right);
            } else if self.takes_sign("*") {
                let right = self.unary()?;
                left = joined(&left, "*", &right);
            } else if self.takes_sign("//") {
                let right = self.unary()?;
                left = joined(&left, "//", &right);
            } else if self.takes_sign("/") {
                return Err("write // for a division of whole numbers".to_owned());
            } else {
                return Ok(left);
            }
        }
    }

    /// Parses the operands of string formatting: `'…' % (a, b)` or `'…' % a`.
    fn formatted(&mut self) -> Result<String, String> {
        if !self.takes_sign("(") {
            return Ok(self.unary()?.text);
        }
        Ok(texts(&self.list(")")?))
    }

    fn unary(&mut self) -> Result<Code, String> {
        if self.takes_sign("-") {
            let expr = self.postfix()?;
            return Ok(Code::new(format!("(-{})", expr.text), Kind::Other));
        }
        self.postfix()
    }

    fn postfix(&mut self) -> Result<Code, String> {
        let mut expr = self.atom()?;
        loop {
            if self.takes_sign(".") {
                let Some(Word::Name(name)) = self.next().cloned() else {
                    return Err("a name is missing after the dot".to_owned());
                };
                expr = if self.takes_sign("(") {
                    let arguments = self.list(")")?;
                    method(&expr, &name, &arguments)?
                } else {
                    names::attribute(&expr, &name)?
                };
            } else if self.takes_sign("[") {
                let index = self.expression()?;
                if self.takes_sign(":") {
                    return Err("parts of lists and texts ([a:b]) are not known here: use `% if loop.index < …:`".to_owned());
                }
                self.expect("]")?;
                expr = self.indexed(&expr, &index)?;
            } else {
                return Ok(expr);
            }
        }
    }

    fn indexed(&self, base: &Code, index: &Code) -> Result<Code, String> {
        let kind = match base.kind {
            Kind::Groups => {
                self.expect_group(&index.text)?;
                Kind::Instances
            }
            Kind::Instances => Kind::Instance,
            Kind::Tags | Kind::Text => Kind::Text,
            _ => Kind::Other,
        };
        Ok(Code::new(format!("{}[{}]", base.text, index.text), kind))
    }

    /// Checks that a literal group name was given on the command line. Computed names are not checked.
    fn expect_group(&self, index: &str) -> Result<(), String> {
        let Ok(name) = serde_json::from_str::<String>(index) else {
            return Ok(());
        };
        if self.known.groups.contains(&name.as_str()) {
            return Ok(());
        }
        Err(format!(
            "the security group {name:?} was not asked for: --security-group has {}",
            self.known.groups.join(", ")
        ))
    }

    fn atom(&mut self) -> Result<Code, String> {
        match self.next().cloned() {
            Some(Word::Number(number)) => {
                let is_number = number.bytes().all(|digit| digit.is_ascii_digit());
                if !is_number {
                    return Err(format!("{number} is no whole number"));
                }
                Ok(Code::new(number, Kind::Other))
            }
            Some(Word::Text(mut text)) => {
                while let Some(Word::Text(more)) = self.peek() {
                    text += more;
                    self.at += 1;
                }
                Ok(Code::new(quoted(&text), Kind::Text))
            }
            Some(Word::Sign("(")) => {
                let expr = self.expression()?;
                self.expect(")")?;
                Ok(Code::new(format!("({})", expr.text), expr.kind))
            }
            Some(Word::Sign("[")) => {
                let items = self.list("]")?;
                Ok(Code::new(format!("[{}]", texts(&items)), Kind::Other))
            }
            Some(Word::Sign("{")) => Err(
                "dictionaries are not known here: write `% if … elif …`, or give the instances a tag"
                    .to_owned(),
            ),
            Some(Word::Name(name)) if self.takes_sign("(") => self.function(&name),
            Some(Word::Name(name)) => self.name(&name),
            Some(Word::Sign(punct)) => Err(format!("a value is expected before {punct}")),
            None => Err("a value is missing at the end".to_owned()),
        }
    }

    fn name(&self, name: &str) -> Result<Code, String> {
        let constant = match name {
            "None" => Some("none"),
            "True" => Some("true"),
            "False" => Some("false"),
            _ => None,
        };
        if let Some(constant) = constant {
            return Ok(Code::new(constant.to_owned(), Kind::Other));
        }
        let variables = self.known.variables.iter().rev();
        if let Some((_, kind)) = variables.clone().find(|(variable, _)| variable == name) {
            return Ok(Code::new(format!("{PREFIX}{name}"), *kind));
        }
        match name {
            "instances" => Ok(Code::new("groups".to_owned(), Kind::Groups)),
            "loop" if self.known.is_in_loop => Ok(Code::new("loop".to_owned(), Kind::Loop)),
            _ => {
                let mut available: Vec<_> = variables.map(|(available, _)| available.as_str()).collect();
                available.push("instances");
                Err(format!(
                    "there is no {name} here, but {}; HAProxy's own ${{{name}}} is written <%text>${{{name}}}</%text>",
                    available.join(", ")
                ))
            }
        }
    }

    fn function(&mut self, name: &str) -> Result<Code, String> {
        let arguments = self.list(")")?;
        let filtered = |filter: &str, kind| match arguments.as_slice() {
            [argument] => Ok(Code::new(format!("({} | {filter})", argument.text), kind)),
            _ => Err(format!("{name}() takes one value here")),
        };
        let kind = arguments.first().map_or(Kind::Other, |argument| argument.kind);
        match name {
            "len" => filtered("length", Kind::Other),
            "str" | "unicode" => filtered("string", Kind::Text),
            "int" => filtered("int", Kind::Other),
            "reversed" => filtered("reverse", kind),
            "list" => filtered("list", kind),
            // Instances are already sorted by ID.
            "sorted" if kind == Kind::Instances => filtered("list", kind),
            "sorted" if kind == Kind::Groups => filtered("list", Kind::Groups),
            "sorted" => filtered("sort", kind),
            "range" => Ok(Code::new(
                format!("range({})", texts(&arguments)),
                Kind::Other,
            )),
            "enumerate" => Err(
                "write enumerate(…) only as in `% for number, instance in enumerate(…):`"
                    .to_owned(),
            ),
            _ => Err(format!(
                "the function {name}() is not known here: there are len, str, int, range, sorted, reversed, list and enumerate"
            )),
        }
    }

    /// Parses comma-separated expressions up to and including the delimiter `end`.
    fn list(&mut self, end: &str) -> Result<Vec<Code>, String> {
        let mut items = Vec::new();
        while !self.takes_sign(end) {
            if self.words.get(self.at + 1) == Some(&Word::Sign("=")) {
                return Err(
                    "values with a name (name=…) are not known here: leave them out".to_owned(),
                );
            }
            items.push(self.expression()?);
            if !self.takes_sign(",") {
                self.expect(end)?;
                break;
            }
        }
        Ok(items)
    }
}

fn joined(left: &Code, operator: &str, right: &Code) -> Code {
    Code::new(
        format!("({} {operator} {})", left.text, right.text),
        Kind::Other,
    )
}

fn texts(exprs: &[Code]) -> String {
    let texts: Vec<_> = exprs.iter().map(|expr| expr.text.as_str()).collect();
    texts.join(", ")
}

/// Translates the method call `base.name(arguments)`.
fn method(base: &Code, name: &str, arguments: &[Code]) -> Result<Code, String> {
    let text = &base.text;
    let is_mapping = matches!(base.kind, Kind::Groups | Kind::Tags | Kind::Other);
    let expr = match (name, arguments) {
        ("get", [key]) if is_mapping => (
            format!("({text}[{0}] if {0} in {text} else none)", key.text),
            Kind::Other,
        ),
        ("get", [key, other]) if is_mapping => (
            format!(
                "({text}[{0}] if {0} in {text} else {1})",
                key.text, other.text
            ),
            other.kind,
        ),
        ("has_key", [key]) if is_mapping => (format!("({} in {text})", key.text), Kind::Other),
        ("items" | "iteritems", []) if base.kind == Kind::Groups => {
            (format!("({text} | items)"), Kind::Pairs)
        }
        ("items" | "iteritems", []) if is_mapping => (format!("({text} | items)"), Kind::Other),
        ("keys" | "iterkeys", []) if base.kind == Kind::Groups => (text.clone(), Kind::Groups),
        ("keys" | "iterkeys", []) if is_mapping => (text.clone(), Kind::Other),
        ("replace", [from, to]) => (
            format!("({text} | replace({}, {}))", from.text, to.text),
            Kind::Text,
        ),
        ("lower", []) => (format!("({text} | lower)"), Kind::Text),
        ("upper", []) => (format!("({text} | upper)"), Kind::Text),
        ("strip", []) => (format!("({text} | trim)"), Kind::Text),
        ("startswith", [part]) => (
            format!("({text} is startingwith({}))", part.text),
            Kind::Other,
        ),
        ("endswith", [part]) => (
            format!("({text} is endingwith({}))", part.text),
            Kind::Other,
        ),
        ("split", [part]) => (
            format!("({text} | split({}) | list)", part.text),
            Kind::Other,
        ),
        ("join", [list]) => (format!("({} | join({text}))", list.text), Kind::Text),
        _ => {
            return Err(format!(
                ".{name}() is not known here, or not with these values: tags have get and items, texts have replace, lower, \
                 upper, strip, startswith, endswith, split and join"
            ));
        }
    };
    Ok(Code::new(expr.0, expr.1))
}
