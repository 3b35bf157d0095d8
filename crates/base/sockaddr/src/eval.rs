//! Evaluates the syntax tree of a go-sockaddr template to text. As in Go's text/template, `dot` is
//! the current value, written `.` in a template.
//!
//! The result depends only on the interface snapshot. [`MAX_STEPS`] limits work and output, and
//! [`MAX_DEPTH`] limits recursion.

use std::sync::Arc;

use crate::call::call;
use crate::error::{ErrorCause, OffsetError};
use crate::function::Function;
use crate::interfaces::Interfaces;
use crate::parse::ParsedTemplate;
use crate::syntax::{Branch, Command, Node, Operand, Pipeline, Term};
use crate::value::{ADDRESS_WEIGHT, Value, length};

/// The step limit of an evaluation. A step is roughly one byte read or written.
const MAX_STEPS: u64 = 10_000_000;
/// The steps charged for compiling a regular expression.
const REGEX_STEPS: u64 = 20_000;

/// How deep templates, blocks and parentheses may nest while they are evaluated.
const MAX_DEPTH: u32 = 150;

pub(crate) fn evaluate(parsed: &ParsedTemplate, host: &Interfaces) -> Result<String, OffsetError> {
    let dot = Value::InterfaceAddresses(host.addresses().into());
    let mut evaluator = Evaluator {
        parsed,
        host,
        variables: vec![("$", dot.clone())],
        output: String::new(),
        steps_left: MAX_STEPS,
        depth: 0,
        at: 0,
    };
    evaluator.walk(&dot, &parsed.body)?;
    Ok(evaluator.output)
}

/// How a list of nodes ended.
#[derive(Clone, Copy, PartialEq)]
enum Flow {
    Next,
    Break,
    Continue,
}

struct Evaluator<'t> {
    parsed: &'t ParsedTemplate,
    host: &'t Interfaces,
    variables: Vec<(&'t str, Value)>,
    output: String,
    /// What is left of [`MAX_STEPS`].
    steps_left: u64,
    depth: u32,
    /// The current byte offset, for reporting exceeded limits.
    at: usize,
}

impl<'t> Evaluator<'t> {
    fn charge(&mut self, steps: u64) -> Result<(), OffsetError> {
        match self.steps_left.checked_sub(steps) {
            Some(steps_left) => {
                self.steps_left = steps_left;
                Ok(())
            }
            None => Err(OffsetError { at: self.at, what: ErrorCause::TooMuch }),
        }
    }

    fn descend(&mut self) -> Result<(), OffsetError> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(OffsetError { at: self.at, what: ErrorCause::TooMuch });
        }
        Ok(())
    }

    fn print(&mut self, text: &str) -> Result<(), OffsetError> {
        self.charge(text.len() as u64)?;
        self.output.push_str(text);
        Ok(())
    }

    fn walk(&mut self, dot: &Value, nodes: &'t [Node]) -> Result<Flow, OffsetError> {
        self.descend()?;
        let scope = self.variables.len();
        let mut flow = Flow::Next;
        for node in nodes {
            self.charge(1)?;
            flow = match node {
                Node::Text(text) => self.print(text).map(|()| Flow::Next)?,
                Node::Action(pipeline) => self.action(dot, pipeline).map(|()| Flow::Next)?,
                Node::If(branch) => self.condition(dot, branch, /* is_with */ false)?,
                Node::With(branch) => self.condition(dot, branch, /* is_with */ true)?,
                Node::Range(branch) => self.range(dot, branch).map(|()| Flow::Next)?,
                Node::Call { at, name, data } => {
                    self.template(dot, *at, name, data.as_ref()).map(|()| Flow::Next)?
                }
                Node::Break => Flow::Break,
                Node::Continue => Flow::Continue,
            };
            if flow != Flow::Next {
                break;
            }
        }
        self.variables.truncate(scope);
        self.depth -= 1;
        Ok(flow)
    }

    /// Evaluates a `{{ … }}` and prints its value, unless it sets a variable.
    fn action(&mut self, dot: &Value, pipeline: &'t Pipeline) -> Result<(), OffsetError> {
        let value = self.pipeline(dot, pipeline)?;
        if !pipeline.variables.is_empty() {
            return Ok(());
        }
        self.charge(value.weight())?;
        match value {
            Value::Nil => self.print("<no value>"),
            value => self.print(&value.to_string()),
        }
    }

    /// Evaluates an `if`, or a `with` if `is_with` is set, whose body gets the pipeline's value as
    /// `dot`.
    fn condition(
        &mut self,
        dot: &Value,
        branch: &'t Branch,
        is_with: bool,
    ) -> Result<Flow, OffsetError> {
        let scope = self.variables.len();
        let value = self.pipeline(dot, &branch.pipeline)?;
        let flow = if value.is_true() {
            self.walk(if is_with { &value } else { dot }, &branch.body)?
        } else {
            self.walk(dot, &branch.otherwise)?
        };
        self.variables.truncate(scope);
        Ok(flow)
    }

    fn range(&mut self, dot: &Value, branch: &'t Branch) -> Result<(), OffsetError> {
        let scope = self.variables.len();
        // Range variables bind to the items, so skip the pipeline's own assignment.
        let whole = self.commands(dot, &branch.pipeline)?;
        let items: Box<dyn Iterator<Item = Value>> = match whole {
            Value::Nil => Box::new(std::iter::empty()),
            Value::Int(count) => Box::new((0..count).map(Value::Int)),
            Value::InterfaceAddresses(entries) => Box::new(
                (0..entries.len())
                    .map(move |index| Value::InterfaceAddress(entries[index].clone())),
            ),
            Value::Octets(octets) => {
                Box::new((0..octets.len()).map(move |index| Value::Int(octets[index].into())))
            }
            other => {
                let what = format!("cannot range over {}", other.kind());
                return Err(OffsetError::new(branch.pipeline.at, what));
            }
        };
        let mut count = 0;
        for item in items {
            // A fixed cost for each iteration, so that an empty loop reaches the limit too.
            self.charge(8)?;
            self.bind_range_variables(&branch.pipeline, count, &item);
            count += 1;
            let flow = self.walk(&item, &branch.body)?;
            self.variables.truncate(scope);
            if flow == Flow::Break {
                break;
            }
        }
        if count == 0 {
            self.walk(dot, &branch.otherwise)?;
        }
        Ok(())
    }

    fn bind_range_variables(&mut self, pipeline: &'t Pipeline, index: usize, item: &Value) {
        let index = Value::Int(length(index));
        let values = match pipeline.variables.len() {
            2 => vec![index, item.clone()],
            1 => vec![item.clone()],
            _ => Vec::new(),
        };
        for (name, value) in pipeline.variables.iter().zip(values) {
            self.set_variable(name, value, pipeline.declares);
        }
    }

    fn template(
        &mut self,
        dot: &Value,
        at: usize,
        name: &str,
        data: Option<&'t Pipeline>,
    ) -> Result<(), OffsetError> {
        let data = data.map_or(Ok(Value::Nil), |pipeline| self.pipeline(dot, pipeline))?;
        self.at = at;
        let Some(body) = self.parsed.defined.get(name) else {
            return Err(OffsetError::new(at, format!("template {name:?} is not defined")));
        };
        let outer = std::mem::replace(&mut self.variables, vec![("$", data.clone())]);
        self.walk(&data, body)?;
        self.variables = outer;
        Ok(())
    }

    /// Declares a variable (`:=`) if `declares` is set, and otherwise assigns to the innermost one
    /// of that name.
    fn set_variable(&mut self, name: &'t str, value: Value, declares: bool) {
        let variable = self.variables.iter_mut().rev().find(|(known, _)| *known == name);
        match variable {
            Some((_, variable)) if !declares => *variable = value,
            _ => self.variables.push((name, value)),
        }
    }

    /// Evaluates a pipeline and assigns the value to its variable, if any.
    fn pipeline(&mut self, dot: &Value, pipeline: &'t Pipeline) -> Result<Value, OffsetError> {
        let value = self.commands(dot, pipeline)?;
        if let Some(name) = pipeline.variables.first() {
            self.set_variable(name, value.clone(), pipeline.declares);
        }
        Ok(value)
    }

    fn commands(&mut self, dot: &Value, pipeline: &'t Pipeline) -> Result<Value, OffsetError> {
        self.descend()?;
        let mut piped = None;
        for command in &pipeline.commands {
            piped = Some(self.command(dot, command, piped)?);
        }
        self.depth -= 1;
        Ok(piped.unwrap_or(Value::Nil))
    }

    fn command(
        &mut self,
        dot: &Value,
        command: &'t Command,
        piped: Option<Value>,
    ) -> Result<Value, OffsetError> {
        let first = &command.first;
        self.at = first.at;
        self.charge(1)?;
        match (&first.base, first.fields.split_last()) {
            (Term::Function(function @ (Function::And | Function::Or)), None) => {
                self.short_circuit(dot, *function, command, piped)
            }
            (Term::Function(function), None) => {
                let arguments = self.arguments(dot, command, piped)?;
                self.function(first.at, *function, &arguments)
            }
            // Arguments belong to the last of several fields.
            (_, Some((last, inner))) => {
                let base = self.base(dot, first)?;
                let owner =
                    members(base, inner).map_err(|what| OffsetError::new(first.at, what))?;
                let arguments = self.arguments(dot, command, piped)?;
                owner.member(last, &arguments).map_err(|what| OffsetError::new(first.at, what))
            }
            _ => self.operand(dot, first),
        }
    }

    fn arguments(
        &mut self,
        dot: &Value,
        command: &'t Command,
        piped: Option<Value>,
    ) -> Result<Vec<Value>, OffsetError> {
        let mut arguments = Vec::with_capacity(command.arguments.len() + 1);
        for argument in &command.arguments {
            self.charge(1)?;
            arguments.push(self.operand(dot, argument)?);
        }
        arguments.extend(piped);
        Ok(arguments)
    }

    fn function(
        &mut self,
        at: usize,
        function: Function,
        args: &[Value],
    ) -> Result<Value, OffsetError> {
        self.at = at;
        self.charge(cost(function, args, self.host))?;
        let value = call(function, args, self.host).map_err(|what| OffsetError::new(at, what))?;
        self.charge(value.weight())?;
        Ok(value)
    }

    /// `and` and `or` evaluate no more arguments than they need.
    fn short_circuit(
        &mut self,
        dot: &Value,
        function: Function,
        command: &'t Command,
        piped: Option<Value>,
    ) -> Result<Value, OffsetError> {
        let count = command.arguments.len() + usize::from(piped.is_some());
        let at = command.first.at;
        function.check_count(count).map_err(|what| OffsetError::new(at, what))?;
        let mut value = Value::Nil;
        for argument in &command.arguments {
            value = self.operand(dot, argument)?;
            // `or` stops at the first true value, `and` at the first false one.
            if value.is_true() == (function == Function::Or) {
                return Ok(value);
            }
        }
        Ok(piped.unwrap_or(value))
    }

    fn operand(&mut self, dot: &Value, operand: &'t Operand) -> Result<Value, OffsetError> {
        let base = self.base(dot, operand)?;
        members(base, &operand.fields).map_err(|what| OffsetError::new(operand.at, what))
    }

    fn base(&mut self, dot: &Value, operand: &'t Operand) -> Result<Value, OffsetError> {
        match &operand.base {
            Term::Dot => Ok(dot.clone()),
            Term::Nil => Ok(Value::Nil),
            Term::Bool(value) => Ok(Value::Bool(*value)),
            Term::Int(value) => Ok(Value::Int(*value)),
            Term::Float(value) => Ok(Value::Float(*value)),
            Term::Str(text) => {
                self.charge(text.len() as u64)?;
                Ok(Value::Str(Arc::from(text.as_str())))
            }
            Term::Variable(name) => {
                let found = self.variables.iter().rev().find(|(known, _)| known == name);
                let undefined =
                    || OffsetError::new(operand.at, format!("undefined variable {name:?}"));
                found.map(|(_, value)| value.clone()).ok_or_else(undefined)
            }
            Term::Function(function) => self.function(operand.at, *function, &[]),
            Term::Pipeline(pipeline) => {
                let scope = self.variables.len();
                let value = self.pipeline(dot, pipeline)?;
                self.variables.truncate(scope);
                Ok(value)
            }
        }
    }
}

/// Follows fields that take no arguments.
fn members(value: Value, fields: &[String]) -> Result<Value, String> {
    fields.iter().try_fold(value, |value, field| value.member(field, &[]))
}

/// An upper bound on the steps of a call, excluding its result. A value's weight is roughly its
/// printed length.
fn cost(function: Function, arguments: &[Value], host: &Interfaces) -> u64 {
    let argument_weight: u64 = arguments.iter().map(Value::weight).sum();
    let addresses = host.addresses().len() as u64;
    match function {
        // Quadratic in the worst case.
        Function::Sort => argument_weight + (argument_weight / ADDRESS_WEIGHT).pow(2) / 2,
        Function::Include | Function::Exclude => argument_weight.saturating_mul(4) + REGEX_STEPS,
        Function::GetInterfaceIp | Function::GetInterfaceIps => {
            argument_weight + REGEX_STEPS + addresses * ADDRESS_WEIGHT
        }
        // The separator is repeated.
        Function::Join => match arguments {
            [_, separator, Value::InterfaceAddresses(entries)] => argument_weight
                .saturating_add(separator.weight().saturating_mul(entries.len() as u64)),
            _ => argument_weight,
        },
        Function::Printf => {
            argument_weight.saturating_mul(4).saturating_add(crate::format::padding(arguments))
        }
        _ if arguments.is_empty() => addresses * ADDRESS_WEIGHT,
        _ => argument_weight.saturating_mul(4),
    }
}
