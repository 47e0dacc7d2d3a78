//! Translates the Mako templates of haproxy-autoscale to the syntax of hafleet's template engine (Jinja).
//!
//! No Python is executed. [`lexer`] and [`expression`] parse the small subset of Python that templates use, and the
//! sandboxed engine runs the resulting Jinja template. Unsupported syntax fails with a line number and a suggestion.
//!
//! The translation preserves line numbers, so that the engine's errors point to the right line of the Mako template.
//! Input without output, such as a comment, therefore becomes an empty `{% if true %}` block with as many lines.
//!
//! The engine normally trims the indentation before a `{% … %}` tag, and one newline after it. Writing `{%+` or `+%}`
//! disables the trimming on that side.

mod attributes;
mod expression;
mod lexer;

use expression::{Expr, Scope, VARIABLE_PREFIX, ValueType};
use lexer::Token;

/// An error in a Mako template, with its 1-based line number.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TranslateError {
    pub(super) line: usize,
    pub(super) message: String,
}

const CONTROL_KEYWORDS: [&str; 12] = [
    "for", "endfor", "if", "elif", "else", "endif", "while", "endwhile", "try", "endtry", "with",
    "endwith",
];

/// Returns whether `text` is a Mako template rather than a Jinja template or a plain HAProxy configuration.
///
/// - A control line such as `% for` always indicates Mako.
/// - `<%` or a `${…}` expression indicates Mako if the text has no Jinja tags. HAProxy's environment variables, such as
///   `${NAME}`, do not count as expressions.
pub(super) fn is_mako(text: &str) -> bool {
    if text.lines().any(is_control_line) {
        return true;
    }
    let has_jinja_tags = ["{{", "{%", "{#"]
        .iter()
        .any(|delimiter| text.contains(delimiter));
    !has_jinja_tags && (text.contains("<%") || text.split("${").skip(1).any(is_mako_expression))
}

fn is_control_line(line: &str) -> bool {
    let Some(statement) = line.trim_start().strip_prefix('%') else {
        return false;
    };
    let mut words = statement.trim_start().split(|c: char| !c.is_alphanumeric());
    words
        .next()
        .is_some_and(|keyword| CONTROL_KEYWORDS.contains(&keyword))
}

/// Returns whether the text after a `${` is a Mako expression, rather than one of HAProxy's environment variable forms:
/// `${NAME}`, `${NAME-default}` and `${NAME[*]}` (Configuration Manual, section 2.3).
fn is_mako_expression(after_open: &str) -> bool {
    let inner = after_open.split('}').next().unwrap_or_default();
    let name = inner.split(['-', '[']).next().unwrap_or_default();
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || c == '_';
    let is_variable_name = !name.is_empty() && name.chars().all(is_name_char);
    let has_string_subscript = inner.contains("['") || inner.contains("[\"");
    !is_variable_name || has_string_subscript
}

/// Translates a Mako template. `groups` are the EC2 security groups given on the command line. A template reads their
/// instances as `instances['GROUP']`.
pub(super) fn translate(text: &str, groups: &[&str]) -> Result<String, TranslateError> {
    let text = text.replace("\r\n", "\n");
    let mut translator = Translator {
        remaining_input: &text,
        line: 1,
        groups,
        output: String::with_capacity(text.len() * 2),
        open_blocks: Vec::new(),
        variables: Vec::new(),
    };
    translator.run().map_err(|message| TranslateError {
        line: translator.line,
        message,
    })?;
    match translator.open_blocks.last() {
        None => Ok(translator.output),
        Some(open) => Err(TranslateError {
            line: open.line,
            message: format!(
                "`% {}` has no matching `% end{}`",
                open.keyword, open.keyword
            ),
        }),
    }
}

/// A Mako `% for` or `% if` block that has not been closed yet.
struct Block {
    keyword: &'static str,
    line: usize,
    /// The number of variables defined before the block. Variables defined in a `for` block go out of scope at its end.
    outer_variable_count: usize,
}

struct Translator<'a> {
    remaining_input: &'a str,
    /// The line number at which the remaining input starts.
    line: usize,
    groups: &'a [&'a str],
    output: String,
    open_blocks: Vec<Block>,
    /// The variables in scope, in order of definition.
    variables: Vec<(String, ValueType)>,
}

/// The Mako delimiters that end a run of literal text.
const DELIMITERS: [&str; 4] = ["${", "<%", "</%", "\\\n"];

impl<'a> Translator<'a> {
    fn run(&mut self) -> Result<(), String> {
        let mut is_line_start = true;
        while !self.remaining_input.is_empty() {
            if is_line_start && self.consume_control_line()? {
                continue;
            }
            is_line_start = false;
            let rest = self.remaining_input;
            if let Some(inner) = rest.strip_prefix("${") {
                self.translate_substitution(inner)?;
            } else if rest.starts_with("<%") || rest.starts_with("</%") {
                self.translate_tag()?;
            } else if rest.starts_with("\\\n") {
                // In Mako, a trailing backslash joins two lines. An empty Jinja block has the same effect, because the
                // engine trims the newline after a `{% … %}` tag.
                self.output.push_str("{%+ if true %}{% endif %}\n");
                self.advance(2);
                is_line_start = true;
            } else {
                let end = literal_text_len(rest);
                self.emit_text(&rest[..end]);
                self.advance(end);
                is_line_start = rest[..end].ends_with('\n');
            }
        }
        Ok(())
    }

    fn advance(&mut self, bytes: usize) {
        let (read, rest) = self.remaining_input.split_at(bytes);
        self.line += read.matches('\n').count();
        self.remaining_input = rest;
    }

    /// Emits literal text, escaping Jinja's delimiters. A trailing `{` is escaped too, because it could form a
    /// delimiter with the output that follows.
    fn emit_text(&mut self, text: &str) {
        let mut chars = text.chars().peekable();
        while let Some(c) = chars.next() {
            match (c, chars.peek()) {
                ('{', None | Some('{' | '%' | '#')) => self.output.push_str("{{ '{' }}"),
                _ => self.output.push(c),
            }
        }
    }

    /// Emits an empty Jinja block that spans as many lines as `source`, so that line numbers are preserved.
    fn emit_empty_block(&mut self, source: &str) {
        let newlines = "\n".repeat(source.matches('\n').count());
        self.output
            .push_str(&format!("{{%+ if true{newlines} %}}{{% endif +%}}"));
    }

    /// Translates the next line if it is a control line (`%`) or comment line (`##`), including its continuation lines.
    /// Returns whether it was such a line. Any other line is left for the caller to translate.
    fn consume_control_line(&mut self) -> Result<bool, String> {
        let trimmed = self.remaining_input.trim_start_matches([' ', '\t']);
        // `%%` is an escaped percent sign. Emit it here, and leave the rest of the line to the caller.
        if let Some(after_percent) = trimmed.strip_prefix("%%") {
            let indent_len = self.remaining_input.len() - trimmed.len();
            let indent = &self.remaining_input[..indent_len];
            self.output.push_str(indent);
            self.output.push('%');
            self.advance(self.remaining_input.len() - after_percent.len());
            return Ok(false);
        }
        let is_comment = trimmed.starts_with("##");
        let Some(inner) = trimmed.strip_prefix(if is_comment { "##" } else { "%" }) else {
            return Ok(false);
        };
        let length = logical_line_len(inner);
        let logical_line = &inner[..length];
        let tag = match is_comment {
            true => "{% if true %}{% endif %}".to_owned(),
            false => self.control_statement(&logical_line.replace("\\\n", " "))?,
        };
        // To preserve line numbers, emit as many newlines as the input had. None of them may appear in the rendered
        // text. One goes after the tag, where the engine trims it. The others go inside the tag.
        let newlines = logical_line.matches('\n').count();
        let (newlines_in_tag, newlines_after_tag) = (newlines.saturating_sub(1), newlines.min(1));
        self.output.push_str(tag.trim_end_matches(" %}"));
        self.output.push_str(&"\n".repeat(newlines_in_tag));
        self.output.push_str(" %}");
        self.output.push_str(&"\n".repeat(newlines_after_tag));
        self.advance(self.remaining_input.len() - inner.len() + length);
        Ok(true)
    }

    fn scope(&self) -> Scope<'_> {
        Scope {
            variables: &self.variables,
            is_in_loop: self.open_blocks.iter().any(|block| block.keyword == "for"),
            groups: self.groups,
        }
    }

    /// Translates the `text` after the `%` of a control line to Jinja tags, and updates `open_blocks`.
    fn control_statement(&mut self, text: &str) -> Result<String, String> {
        let text = text.trim();
        let end = text
            .find(|c: char| !c.is_alphanumeric())
            .unwrap_or(text.len());
        let (keyword, rest) = text.split_at(end);
        match keyword {
            "for" => self.begin_for(rest),
            "if" | "elif" => {
                let condition = self.condition(keyword, rest)?;
                if keyword == "if" {
                    self.begin_block("if");
                } else {
                    self.expect_open("if", keyword)?;
                }
                Ok(format!("{{% {keyword} {condition} %}}"))
            }
            "else" => {
                self.expect_open("if", keyword)?;
                Ok("{% else %}".to_owned())
            }
            "endif" => {
                self.expect_open("if", keyword)?;
                self.end_block();
                Ok("{% endif %}".to_owned())
            }
            "endfor" => {
                self.expect_open("for", keyword)?;
                self.end_block();
                Ok("{% endfor %}".to_owned())
            }
            "while" | "try" | "with" => Err(format!(
                "`% {keyword}` is not supported; use `% for … in …:` or `% if …:`"
            )),
            _ => Err(format!(
                "`% {keyword}` is not supported; use for, if, elif, else, endfor or endif, or write %% for a literal % at the start of a line"
            )),
        }
    }

    fn begin_block(&mut self, keyword: &'static str) {
        self.open_blocks.push(Block {
            keyword,
            line: self.line,
            outer_variable_count: self.variables.len(),
        });
    }

    fn end_block(&mut self) {
        if let Some(block) = self.open_blocks.pop()
            && block.keyword == "for"
        {
            self.variables.truncate(block.outer_variable_count);
        }
    }

    /// Checks that the innermost open block is an `expected` block, such as `if`. `keyword` is the statement that needs
    /// this block, such as `endif`.
    fn expect_open(&self, expected: &str, keyword: &str) -> Result<(), String> {
        match self.open_blocks.last() {
            Some(block) if block.keyword == expected => Ok(()),
            Some(block) => Err(format!(
                "unexpected `% {keyword}`: the `% {}` on line {} is still open",
                block.keyword, block.line
            )),
            None => Err(format!("`% {keyword}` has no matching `% {expected} …:`")),
        }
    }

    fn condition(&self, keyword: &str, text: &str) -> Result<String, String> {
        let tokens = self.tokens_before_colon(keyword, text)?;
        Ok(expression::parse(&tokens, &self.scope())?.text)
    }

    /// Tokenizes the `text` after `keyword`, which must end with a colon and an optional comment.
    fn tokens_before_colon(&self, keyword: &str, text: &str) -> Result<Vec<Token>, String> {
        let (tokens, colon, length) = lexer::tokenize(text, &[":"])?;
        let after = text[length..].trim();
        match colon {
            Some(_) if after.is_empty() || after.starts_with('#') => Ok(tokens),
            Some(_) => Err(format!(
                "unexpected {after:?} after the colon; move it to its own line"
            )),
            None => Err(format!("`% {keyword} …` must end with a colon")),
        }
    }

    /// Translates `% for NAMES in ITERABLE:` and defines the loop variables. `text` is the input after `for`.
    fn begin_for(&mut self, text: &str) -> Result<String, String> {
        let tokens = self.tokens_before_colon("for", text)?;
        let is_in = |token: &Token| matches!(token, Token::Name(name) if name == "in");
        let Some(in_index) = tokens.iter().position(is_in) else {
            return Err("write `% for instance in instances['GROUP']:`".to_owned());
        };
        let Some(names) = loop_variable_names(&tokens[..in_index]) else {
            return Err("expected one or two names between `for` and `in`".to_owned());
        };
        let iterable = &tokens[in_index + 1..];
        let enumerate_call = [Token::Name("enumerate".to_owned()), Token::Punct("(")];
        let enumerate_argument = iterable
            .strip_prefix(&enumerate_call)
            .and_then(|rest| rest.strip_suffix(&[Token::Punct(")")]));
        let expr = expression::parse(enumerate_argument.unwrap_or(iterable), &self.scope())?;
        self.begin_block("for");
        let prefixed = |name: &String| format!("{VARIABLE_PREFIX}{name}");
        match (names.as_slice(), enumerate_argument) {
            ([counter, name], Some(_)) => {
                self.variables.push((counter.clone(), ValueType::Other));
                self.variables.push((name.clone(), expr.kind.element()));
                Ok(format!(
                    "{{% for {} in {} %}}{{% set {} = loop.index0 %}}",
                    prefixed(name),
                    expr.text,
                    prefixed(counter)
                ))
            }
            (_, Some(_)) => Err(
                "enumerate(…) yields two values; write `% for number, instance in …`".to_owned(),
            ),
            ([name], None) => {
                self.variables.push((name.clone(), expr.kind.element()));
                Ok(format!("{{% for {} in {} %}}", prefixed(name), expr.text))
            }
            (names, None) => {
                let kinds = match expr.kind {
                    ValueType::Pairs => [ValueType::GroupName, ValueType::Instances],
                    _ => [ValueType::Other, ValueType::Other],
                };
                self.variables.extend(names.iter().cloned().zip(kinds));
                let names: Vec<_> = names.iter().map(prefixed).collect();
                Ok(format!("{{% for {} in {} %}}", names.join(", "), expr.text))
            }
        }
    }

    /// Translates a `${…}` substitution. `inner` is the input after `${`.
    fn translate_substitution(&mut self, inner: &'a str) -> Result<(), String> {
        let (tokens, terminator, mut length) = lexer::tokenize(inner, &["|", "}"])?;
        let Expr { mut text, .. } = expression::parse(&tokens, &self.scope())?;
        match terminator {
            Some("}") => {}
            // The terminator is `|`, so filters come next. Of the supported filters, only `trim` changes the output.
            Some(_) => {
                let close = inner[length..].find('}').ok_or("`${` has no closing }")?;
                let mut has_trim = false;
                for filter in inner[length..length + close].split(',') {
                    match filter.trim() {
                        "trim" => has_trim = true,
                        "n" | "str" | "unicode" => {}
                        other => {
                            return Err(format!(
                                "the filter `| {other}` is not supported; remove it"
                            ));
                        }
                    }
                }
                if has_trim {
                    text = format!("(({text}) | string | trim)");
                }
                length += close + 1;
            }
            None => return Err("`${` has no closing }".to_owned()),
        }
        let newlines = "\n".repeat(inner[..length].matches('\n').count());
        self.output.push_str(&format!("{{{{ {text}{newlines} }}}}"));
        self.advance("${".len() + length);
        Ok(())
    }

    /// Translates `<%doc>`, `<%text>` or `<% name = value %>`, and rejects all other Mako tags.
    fn translate_tag(&mut self) -> Result<(), String> {
        let rest = self.remaining_input;
        for (begin, end) in [("<%doc>", "</%doc>"), ("<%text>", "</%text>")] {
            let Some(inner) = rest.strip_prefix(begin) else {
                continue;
            };
            let length = inner
                .find(end)
                .ok_or_else(|| format!("`{begin}` has no closing `{end}`"))?;
            match begin {
                "<%text>" => self.emit_text(&inner[..length]),
                _ => self.emit_empty_block(&inner[..length]),
            }
            self.advance(begin.len() + length + end.len());
            return Ok(());
        }
        // If whitespace or `!` follows the `<%`, the tag contains Python code. Otherwise it is a named tag, such as
        // `<%def>`.
        let is_python = |rest: &str| rest.starts_with(|c: char| c.is_whitespace() || c == '!');
        let Some(inner) = rest.strip_prefix("<%").filter(|inner| is_python(inner)) else {
            let name = rest.split(['>', ' ', '\n']).next().unwrap_or_default();
            return Err(format!(
                "the tag `{name}>` is not supported, only <%doc> and <%text> are; write its content inline"
            ));
        };
        let length = inner.find("%>").ok_or("`<%` has no closing `%>`")?;
        let statements = inner[..length].trim_start_matches('!').split(['\n', ';']);
        for statement in statements.map(str::trim) {
            if !statement.is_empty() && !statement.starts_with('#') {
                let set = self.assignment(statement)?;
                self.output.push_str(&set);
            }
        }
        self.emit_empty_block(&inner[..length]);
        self.advance("<%".len() + length + "%>".len());
        Ok(())
    }

    fn assignment(&mut self, statement: &str) -> Result<String, String> {
        let unsupported = || {
            format!(
                "the Python statement `{statement}` is not supported; use `<% name = value %>`, `% for` or `% if`"
            )
        };
        let (tokens, _, _) = lexer::tokenize(statement, &[]).map_err(|_| unsupported())?;
        let Some(([Token::Name(name), Token::Punct("=")], value)) = tokens.split_at_checked(2)
        else {
            return Err(unsupported());
        };
        // Reject an assignment inside a loop to a variable from outside the loop. Unlike Mako, Jinja would discard the
        // new value after each iteration.
        let enclosing_loop = self
            .open_blocks
            .iter()
            .rev()
            .find(|block| block.keyword == "for");
        let outer_variable_count = enclosing_loop.map_or(0, |block| block.outer_variable_count);
        if self.variables[..outer_variable_count]
            .iter()
            .any(|(variable, _)| variable == name)
        {
            return Err(format!(
                "{name} is defined outside this `% for` loop, so an assignment would be lost after each iteration; use \
                 loop.index to count iterations"
            ));
        }
        let expr = expression::parse(value, &self.scope())?;
        self.variables.push((name.clone(), expr.kind));
        Ok(format!(
            "{{%+ set {VARIABLE_PREFIX}{name} = {} +%}}",
            expr.text
        ))
    }
}

/// Returns the length of `input` up to the next delimiter, or through the end of the line if that comes first.
fn literal_text_len(input: &str) -> usize {
    let next_delimiter = DELIMITERS
        .iter()
        .filter_map(|delimiter| input.find(delimiter))
        .min()
        .unwrap_or(input.len());
    let next_line = input.find('\n').map_or(input.len(), |newline| newline + 1);
    next_delimiter.min(next_line)
}

/// Returns the length of the first line of `input`, including any lines that trailing backslashes join to it.
fn logical_line_len(input: &str) -> usize {
    let mut length = 0;
    for line in input.split_inclusive('\n') {
        length += line.len();
        let is_continued = line.ends_with("\\\n");
        if !is_continued {
            break;
        }
    }
    length
}

fn loop_variable_names(tokens: &[Token]) -> Option<Vec<String>> {
    let mut names = Vec::new();
    for token in tokens {
        match token {
            Token::Name(name) => names.push(name.clone()),
            Token::Punct("(" | ")" | ",") => {}
            _ => return None,
        }
    }
    matches!(names.len(), 1 | 2).then_some(names)
}

#[cfg(test)]
#[path = "mako_tests.rs"]
mod tests;
