//! A recursive descent parser for the grammar of Go's text/template, which go-sockaddr templates
//! use.
//!
//! It bounds nesting, rejects unknown functions and variables, and collects the templates of
//! `define` and `block` by name.

use std::collections::BTreeMap;

use crate::error::OffsetError;
use crate::function::{Function, similar_name};
use crate::lex::{Token, TokenKind, Word};
use crate::syntax::{Branch, Command, Node, Operand, Pipeline, Term};

/// How deep blocks and parentheses may nest.
const MAX_NESTING: usize = 50;

/// A whole template: its body, and those that it defines.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ParsedTemplate {
    pub(crate) body: Vec<Node>,
    pub(crate) defined: BTreeMap<String, Vec<Node>>,
}

pub(crate) fn parse(tokens: &[Token]) -> Result<ParsedTemplate, OffsetError> {
    let mut parser = Parser {
        tokens,
        next: 0,
        variables: vec!["$".to_owned()],
        defined: BTreeMap::new(),
        nesting: 0,
        range_depth: 0,
    };
    let (body, terminator) = parser.nodes()?;
    match terminator {
        Terminator::EndOfText => Ok(ParsedTemplate { body, defined: parser.defined }),
        Terminator::End => Err(parser.error("{{end}} without if, range, with, define or block")),
        Terminator::Else => Err(parser.error("{{else}} without if, range or with")),
    }
}

/// The terminator of a node list. For `else`, only the keyword has been consumed.
#[derive(Clone, Copy, PartialEq)]
enum Terminator {
    EndOfText,
    End,
    Else,
}

struct Parser<'t> {
    tokens: &'t [Token],
    next: usize,
    /// Variables in scope.
    variables: Vec<String>,
    defined: BTreeMap<String, Vec<Node>>,
    nesting: usize,
    /// How many `range` blocks enclose the next token, within its own template.
    range_depth: usize,
}

impl Parser<'_> {
    fn at(&self) -> usize {
        self.tokens.get(self.next).or(self.tokens.last()).map_or(0, |token| token.at)
    }

    /// An error at the previous token.
    fn error(&self, what: impl Into<String>) -> OffsetError {
        let token = self.tokens.get(self.next.saturating_sub(1));
        OffsetError::new(token.map_or(0, |token| token.at), what)
    }

    fn error_here(&self, what: impl Into<String>) -> OffsetError {
        OffsetError::new(self.at(), what)
    }

    fn peek(&self) -> &TokenKind {
        self.tokens.get(self.next).map_or(&TokenKind::End, |token| &token.kind)
    }

    fn peek_word(&self) -> Option<&Word> {
        match self.peek() {
            TokenKind::Word(word) => Some(word),
            _ => None,
        }
    }

    fn is_at_end_of_command(&self) -> bool {
        matches!(self.peek(), TokenKind::Close | TokenKind::End)
            || matches!(self.peek_word(), Some(Word::Pipe | Word::RightParen))
    }

    fn skip_space(&mut self) {
        while *self.peek() == TokenKind::Space {
            self.next += 1;
        }
    }

    /// Consumes the next token if it is `word`.
    fn take(&mut self, word: &Word) -> bool {
        let found = self.peek_word() == Some(word);
        self.next += usize::from(found);
        found
    }

    fn take_name(&mut self, name: &str) -> bool {
        let found = matches!(self.peek_word(), Some(Word::Name(word)) if word == name);
        self.next += usize::from(found);
        found
    }

    fn close(&mut self, what: &str) -> Result<(), OffsetError> {
        self.skip_space();
        if *self.peek() != TokenKind::Close {
            return Err(self.error_here(format!("unexpected {} in {what}", self.describe())));
        }
        self.next += 1;
        Ok(())
    }

    /// Describes the next token for error messages.
    fn describe(&self) -> String {
        match self.peek() {
            TokenKind::Text(_) => "text".to_owned(),
            TokenKind::Open => "{{".to_owned(),
            TokenKind::Close => "}}".to_owned(),
            TokenKind::Space => "white space".to_owned(),
            TokenKind::End => "end".to_owned(),
            TokenKind::Word(word) => match word {
                Word::Dot => "\".\"".to_owned(),
                Word::Field(name) => format!("\".{name}\""),
                Word::Variable(name) | Word::Name(name) => format!("{name:?}"),
                Word::Str(text) => format!("string {text:?}"),
                Word::Int(value) => format!("number {value}"),
                Word::Float(value) => format!("number {value}"),
                Word::Pipe => "\"|\"".to_owned(),
                Word::Comma => "\",\"".to_owned(),
                Word::LeftParen => "\"(\"".to_owned(),
                Word::RightParen => "\")\"".to_owned(),
                Word::Declare => "\":=\"".to_owned(),
                Word::Assign => "\"=\"".to_owned(),
            },
        }
    }

    fn nest(&mut self) -> Result<(), OffsetError> {
        self.nesting += 1;
        if self.nesting > MAX_NESTING {
            return Err(self.error_here(format!("nested more than {MAX_NESTING} deep")));
        }
        Ok(())
    }

    /// Nodes up to an `end`, an `else` or the end of the text.
    fn nodes(&mut self) -> Result<(Vec<Node>, Terminator), OffsetError> {
        let mut nodes = Vec::new();
        loop {
            match self.peek() {
                TokenKind::Text(text) => {
                    nodes.push(Node::Text(text.clone()));
                    self.next += 1;
                }
                TokenKind::Open => {
                    self.next += 1;
                    self.skip_space();
                    if self.take_name("end") {
                        self.close("end")?;
                        return Ok((nodes, Terminator::End));
                    }
                    if self.take_name("else") {
                        return Ok((nodes, Terminator::Else));
                    }
                    nodes.extend(self.action()?);
                }
                _ => return Ok((nodes, Terminator::EndOfText)),
            }
        }
    }

    /// Parses an action (Go's term for `{{ … }}`) that is neither `end` nor `else`. `None` for a
    /// `define`, which goes to `self.defined` instead.
    fn action(&mut self) -> Result<Option<Node>, OffsetError> {
        let at = self.at();
        let keyword = match self.peek_word() {
            Some(Word::Name(name)) => name.clone(),
            _ => String::new(),
        };
        let is_keyword = matches!(
            keyword.as_str(),
            "if" | "range" | "with" | "define" | "block" | "template" | "break" | "continue"
        );
        self.next += usize::from(is_keyword);
        match keyword.as_str() {
            "if" => Ok(Some(Node::If(self.branch(&keyword)?))),
            "with" => Ok(Some(Node::With(self.branch(&keyword)?))),
            "range" => {
                self.range_depth += 1;
                let branch = self.branch(&keyword);
                self.range_depth -= 1;
                Ok(Some(Node::Range(branch?)))
            }
            "break" | "continue" => {
                self.close(&keyword)?;
                if self.range_depth == 0 {
                    return Err(OffsetError::new(
                        at,
                        format!("{{{{{keyword}}}}} outside of a range"),
                    ));
                }
                Ok(Some(if keyword == "break" { Node::Break } else { Node::Continue }))
            }
            "define" => self.define(at).map(|()| None),
            "block" => {
                let name = self.template_name(&keyword)?;
                let data = self.pipeline(&keyword)?;
                self.close(&keyword)?;
                self.definition(at, &name, &keyword)?;
                Ok(Some(Node::Call { at, name, data: Some(data) }))
            }
            "template" => {
                let name = self.template_name(&keyword)?;
                self.skip_space();
                let empty = *self.peek() == TokenKind::Close;
                let data = if empty { None } else { Some(self.pipeline(&keyword)?) };
                self.close(&keyword)?;
                Ok(Some(Node::Call { at, name, data }))
            }
            _ => {
                let pipeline = self.pipeline("action")?;
                self.close("action")?;
                Ok(Some(Node::Action(pipeline)))
            }
        }
    }

    fn template_name(&mut self, keyword: &str) -> Result<String, OffsetError> {
        self.skip_space();
        let Some(Word::Str(name)) = self.peek_word() else {
            let what = format!("{keyword} needs a name in quotes, not {}", self.describe());
            return Err(self.error_here(what));
        };
        let name = name.clone();
        self.next += 1;
        Ok(name)
    }

    fn define(&mut self, at: usize) -> Result<(), OffsetError> {
        if self.nesting > 0 {
            return Err(OffsetError::new(at, "{{define}} inside of another action"));
        }
        let name = self.template_name("define")?;
        self.close("define")?;
        self.definition(at, &name, "define")
    }

    /// The body of a `define` or `block`, which sees no variables but `$`.
    fn definition(&mut self, at: usize, name: &str, keyword: &str) -> Result<(), OffsetError> {
        self.nest()?;
        let outer = std::mem::replace(&mut self.variables, vec!["$".to_owned()]);
        let range_depth = std::mem::take(&mut self.range_depth);
        let (body, terminator) = self.nodes()?;
        self.variables = outer;
        self.range_depth = range_depth;
        self.nesting -= 1;
        match terminator {
            Terminator::End => {}
            Terminator::Else => return Err(self.error(format!("{{{{else}}}} in {keyword}"))),
            Terminator::EndOfText => {
                return Err(OffsetError::new(at, format!("{keyword} without {{{{end}}}}")));
            }
        }
        if self.defined.insert(name.to_owned(), body).is_some() {
            return Err(OffsetError::new(at, format!("template {name:?} is defined twice")));
        }
        Ok(())
    }

    /// Parses the rest of an `if`, `range` or `with`, including its `end`.
    fn branch(&mut self, keyword: &str) -> Result<Branch, OffsetError> {
        let at = self.tokens[self.next - 1].at;
        self.nest()?;
        let scope = self.variables.len();
        let pipeline = self.pipeline(keyword)?;
        self.close(keyword)?;
        let scope_with_pipeline = self.variables.len();
        let (body, mut terminator) = self.nodes()?;
        self.variables.truncate(scope_with_pipeline);
        let mut otherwise = Vec::new();
        if terminator == Terminator::Else {
            self.skip_space();
            // `else if` and `else with` nest a branch that shares the outer `end`.
            if keyword != "range" && self.take_name(keyword) {
                let branch = self.branch(keyword)?;
                otherwise.push(if keyword == "if" { Node::If(branch) } else { Node::With(branch) });
                terminator = Terminator::End;
            } else {
                self.close("else")?;
                (otherwise, terminator) = self.nodes()?;
            }
        }
        self.variables.truncate(scope);
        self.nesting -= 1;
        match terminator {
            Terminator::End => Ok(Branch { pipeline, body, otherwise }),
            Terminator::Else => Err(self.error(format!("second {{{{else}}}} in {keyword}"))),
            Terminator::EndOfText => {
                Err(OffsetError::new(at, format!("{keyword} without {{{{end}}}}")))
            }
        }
    }

    /// Parses a pipeline, leaving the closing `}}` or `)` unconsumed. `context` names its place in
    /// errors. That of a `range` may set two variables.
    fn pipeline(&mut self, context: &str) -> Result<Pipeline, OffsetError> {
        self.skip_space();
        let at = self.at();
        let (variables, declares) = self.declaration(context == "range")?;
        let mut commands = Vec::new();
        loop {
            self.skip_space();
            if self.is_at_end_of_command() {
                let what = format!("missing value in {context}, found {}", self.describe());
                return Err(self.error_here(what));
            }
            let command_at = self.at();
            let command = self.command()?;
            if !commands.is_empty() && !command.first.can_take_value() {
                let what = "only a function, field or method can take a piped value";
                return Err(OffsetError::new(command_at, what));
            }
            commands.push(command);
            self.skip_space();
            if !self.take(&Word::Pipe) {
                break;
            }
        }
        // A variable comes into scope after its own pipeline.
        if declares {
            self.variables.extend(variables.iter().cloned());
        }
        Ok(Pipeline { at, variables, declares, commands })
    }

    /// Parses `$x :=`, `$x =` or, in a range, `$i, $x :=`. Otherwise consumes nothing. Returns the
    /// variables, and whether the operator was `:=`.
    fn declaration(&mut self, range: bool) -> Result<(Vec<String>, bool), OffsetError> {
        let start = self.next;
        let mut variables = Vec::new();
        while let Some(Word::Variable(name)) = self.peek_word() {
            let name = name.clone();
            let at = self.at();
            self.next += 1;
            variables.push((name, at));
            self.skip_space();
            let declares = self.take(&Word::Declare);
            if declares || self.take(&Word::Assign) {
                let unknown = variables.iter().find(|(name, _)| !self.variables.contains(name));
                if let Some((name, at)) = unknown.filter(|_| !declares) {
                    return Err(OffsetError::new(*at, format!("undefined variable {name:?}")));
                }
                return Ok((variables.into_iter().map(|(name, _)| name).collect(), declares));
            }
            if !(range && variables.len() == 1 && self.take(&Word::Comma)) {
                break;
            }
            self.skip_space();
        }
        self.next = start;
        Ok((Vec::new(), false))
    }

    fn command(&mut self) -> Result<Command, OffsetError> {
        let first = self.operand()?;
        let mut arguments = Vec::new();
        while *self.peek() == TokenKind::Space {
            self.skip_space();
            if self.is_at_end_of_command() {
                break;
            }
            arguments.push(self.operand()?);
        }
        if !self.is_at_end_of_command() {
            return Err(self.error_here(format!("unexpected {}", self.describe())));
        }
        if !arguments.is_empty() && !first.can_take_value() {
            let what = "only a function, field or method can take arguments";
            return Err(OffsetError::new(first.at, what));
        }
        if first.base == Term::Nil {
            return Err(OffsetError::new(first.at, "nil is not a command"));
        }
        Ok(Command { first, arguments })
    }

    /// A value with the fields that follow it without a space.
    fn operand(&mut self) -> Result<Operand, OffsetError> {
        let at = self.at();
        let mut fields = Vec::new();
        let base = match self.peek_word().cloned() {
            Some(Word::Dot) => Term::Dot,
            Some(Word::Field(name)) => {
                fields.push(name);
                Term::Dot
            }
            Some(Word::Str(text)) => Term::Str(text),
            Some(Word::Int(value)) => Term::Int(value),
            Some(Word::Float(value)) => Term::Float(value),
            Some(Word::Variable(name)) if self.variables.contains(&name) => Term::Variable(name),
            Some(Word::Variable(name)) => {
                return Err(OffsetError::new(at, format!("undefined variable {name:?}")));
            }
            Some(Word::Name(name)) => constant_or_function(at, &name)?,
            Some(Word::LeftParen) => return self.parenthesized(at),
            _ => return Err(self.error_here(format!("unexpected {}", self.describe()))),
        };
        self.next += 1;
        let takes_fields =
            !fields.is_empty() || matches!(base, Term::Variable(_) | Term::Function(_));
        if !takes_fields && matches!(self.peek_word(), Some(Word::Field(_) | Word::Dot)) {
            return Err(self.error_here(format!("unexpected {} after a value", self.describe())));
        }
        self.fields(&mut fields);
        Ok(Operand { at, base, fields })
    }

    fn parenthesized(&mut self, at: usize) -> Result<Operand, OffsetError> {
        self.next += 1;
        self.nest()?;
        let pipeline = self.pipeline("parentheses")?;
        self.nesting -= 1;
        if !self.take(&Word::RightParen) {
            return Err(OffsetError::new(at, "\"(\" without \")\""));
        }
        let mut fields = Vec::new();
        self.fields(&mut fields);
        Ok(Operand { at, base: Term::Pipeline(Box::new(pipeline)), fields })
    }

    fn fields(&mut self, fields: &mut Vec<String>) {
        while let Some(Word::Field(name)) = self.peek_word() {
            fields.push(name.clone());
            self.next += 1;
        }
    }
}

fn constant_or_function(at: usize, name: &str) -> Result<Term, OffsetError> {
    match name {
        "true" => Ok(Term::Bool(true)),
        "false" => Ok(Term::Bool(false)),
        "nil" => Ok(Term::Nil),
        "if" | "range" | "with" | "define" | "block" | "template" | "break" | "continue"
        | "end" | "else" => Err(OffsetError::new(at, format!("unexpected {{{{{name}}}}} here"))),
        _ => Function::of_name(name).map(Term::Function).ok_or_else(|| {
            let hint = similar_name(name)
                .map_or(String::new(), |similar| format!(", did you mean {similar}?"));
            OffsetError::new(at, format!("unknown function {name:?}{hint}"))
        }),
    }
}

impl Operand {
    /// Whether the operand can take arguments or follow a `|`.
    fn can_take_value(&self) -> bool {
        !self.fields.is_empty() || matches!(self.base, Term::Function(_))
    }
}
