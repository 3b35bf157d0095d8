//! The syntax tree of a go-sockaddr template, in the terms of Go's text/template: an *action* is
//! what stands between `{{` and `}}`. `parse.rs` builds it and `eval.rs` reads it. Each `at` is a
//! byte offset in the template.

use crate::function::Function;

/// A piece of a template.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Node {
    Text(String),
    Action(Pipeline),
    If(Branch),
    Range(Branch),
    With(Branch),
    Break,
    Continue,
    /// `{{template "name" pipeline}}`. A `{{block}}` also becomes a call.
    Call {
        at: usize,
        name: String,
        data: Option<Pipeline>,
    },
}

/// An `if`, `with` or `range`, with its body and its `else` part.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Branch {
    pub(crate) pipeline: Pipeline,
    pub(crate) body: Vec<Node>,
    pub(crate) otherwise: Vec<Node>,
}

/// Commands, each given the value of the one before as its last argument.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Pipeline {
    pub(crate) at: usize,
    /// Variables that take the value: at most one, or two in a range.
    pub(crate) variables: Vec<String>,
    /// `:=` rather than `=`.
    pub(crate) declares: bool,
    /// Never empty.
    pub(crate) commands: Vec<Command>,
}

/// An operand, or a function or method with its arguments.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Command {
    pub(crate) first: Operand,
    pub(crate) arguments: Vec<Operand>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Operand {
    pub(crate) at: usize,
    pub(crate) base: Term,
    /// The fields after `base`: `.A.B` is [`Term::Dot`] with two.
    pub(crate) fields: Vec<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Term {
    Dot,
    Nil,
    Bool(bool),
    Int(i64),
    Float(f64),
    Str(String),
    Variable(String),
    Function(Function),
    Pipeline(Box<Pipeline>),
}
