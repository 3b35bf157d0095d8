//! The built-in functions of go-sockaddr templates, which `eval.rs` calls, except the
//! short-circuiting `and` and `or`. They are pure and never panic.

use std::cmp::Ordering;
use std::fmt::Write as _;

use crate::address::ip_text;
use crate::format;
use crate::function::Function;
use crate::interfaces::{InterfaceAddress, Interfaces};
use crate::select;
use crate::select::AddressClass::{Private, Public};
use crate::value::{Value, attribute_of, length};

/// Calls `function`. Error messages include its name.
pub(crate) fn call(
    function: Function,
    arguments: &[Value],
    host: &Interfaces,
) -> Result<Value, String> {
    function.check_count(arguments.len())?;
    let args = Arguments(arguments);
    evaluate(function, args, host).map_err(|what| format!("{}: {what}", function.name()))
}

fn evaluate(function: Function, args: Arguments<'_>, host: &Interfaces) -> Result<Value, String> {
    match function {
        Function::GetAllInterfaces => Ok(Value::InterfaceAddresses(host.addresses().into())),
        Function::GetDefaultInterfaces => Ok(Value::entries(select::default_interfaces(host))),
        Function::GetPrivateInterfaces => {
            Ok(Value::entries(select::forwardable_interfaces(host, Private)))
        }
        Function::GetPublicInterfaces => {
            Ok(Value::entries(select::forwardable_interfaces(host, Public)))
        }
        Function::GetPrivateIp => Ok(first_ip(&select::forwardable_interfaces(host, Private))),
        Function::GetPublicIp => Ok(first_ip(&select::forwardable_interfaces(host, Public))),
        Function::GetPrivateIps => Ok(ips(&select::all_ips(host, Private))),
        Function::GetPublicIps => Ok(ips(&select::all_ips(host, Public))),
        Function::GetInterfaceIp => {
            Ok(first_ip(&select::of_interface(host, args.string(0)?, /* forwardable */ true)?))
        }
        Function::GetInterfaceIps => {
            Ok(ips(&select::of_interface(host, args.string(0)?, /* forwardable */ false)?))
        }
        Function::Include | Function::Exclude => {
            let include = function == Function::Include;
            select::filter(include, args.string(0)?, args.string(1)?, args.entries(2)?)
                .map(Value::entries)
        }
        Function::Sort => select::sort(args.string(0)?, args.entries(1)?, host).map(Value::entries),
        Function::Attr => attr(args),
        Function::Join => join(args),
        Function::Limit => {
            let entries = args.entries(1)?;
            let limit = usize::try_from(args.integer(0)?)
                .map_err(|_| "the limit is negative".to_owned())?;
            Ok(Value::InterfaceAddresses(entries[..limit.min(entries.len())].into()))
        }
        Function::Offset => {
            let entries = args.entries(1)?;
            Ok(Value::InterfaceAddresses(select::offset(args.integer(0)?, entries)?.into()))
        }
        Function::Unique => select::unique(args.string(0)?, args.entries(1)?).map(Value::entries),
        Function::Math => {
            select::math(args.string(0)?, args.string(1)?, args.entries(2)?).map(Value::entries)
        }
        _ => call_builtin(function, args),
    }
}

/// Functions that come with Go's text/template.
fn call_builtin(function: Function, args: Arguments<'_>) -> Result<Value, String> {
    let text = || format::print(args.0);
    match function {
        Function::Not => Ok(Value::Bool(!args.get(0)?.is_true())),
        Function::Eq => equal(args).map(Value::Bool),
        Function::Ne => equal(args).map(|equal| Value::Bool(!equal)),
        Function::Lt => order(args).map(|order| Value::Bool(order.is_lt())),
        Function::Le => order(args).map(|order| Value::Bool(order.is_le())),
        Function::Gt => order(args).map(|order| Value::Bool(order.is_gt())),
        Function::Ge => order(args).map(|order| Value::Bool(order.is_ge())),
        Function::Len => len(args.get(0)?).map(|len| Value::Int(length(len))),
        Function::Index => index(args),
        Function::Slice => slice(args),
        Function::Print => Ok(Value::text(text())),
        Function::Println => Ok(Value::text(format::println(args.0))),
        Function::Printf => {
            format::printf(args.string(0)?, args.0.get(1..).unwrap_or_default()).map(Value::text)
        }
        Function::Html => Ok(Value::text(format::html(&text()))),
        Function::Js => Ok(Value::text(format::js(&text()))),
        Function::UrlQuery => Ok(Value::text(format::url_query(&text()))),
        Function::Call => Err(format!("{} is not a function", args.get(0)?.kind())),
        // The evaluator handles `and` and `or`, and `evaluate` handles the rest.
        _ => Err("not callable here".to_owned()),
    }
}

/// Typed access to the arguments of a call.
#[derive(Clone, Copy)]
struct Arguments<'a>(&'a [Value]);

impl<'a> Arguments<'a> {
    fn get(self, index: usize) -> Result<&'a Value, String> {
        self.0.get(index).ok_or_else(|| format!("argument {} is missing", index + 1))
    }

    fn type_error<T>(self, index: usize, wanted: &str) -> Result<T, String> {
        let got = self.get(index)?.kind();
        Err(format!("argument {} must be {wanted}, not {got}", index + 1))
    }

    fn string(self, index: usize) -> Result<&'a str, String> {
        match self.get(index)? {
            Value::Str(text) => Ok(text),
            _ => self.type_error(index, "a string"),
        }
    }

    fn entries(self, index: usize) -> Result<&'a [InterfaceAddress], String> {
        match self.get(index)? {
            Value::InterfaceAddresses(entries) => Ok(entries),
            _ => self.type_error(index, "a list of interface addresses"),
        }
    }

    /// An integer, which may be quoted: go-sockaddr documents `offset "-2"`.
    fn integer(self, index: usize) -> Result<i64, String> {
        let value = match self.get(index)? {
            Value::Int(value) => Some(*value),
            Value::Str(text) => text.parse().ok(),
            Value::Float(value) => value.to_string().parse().ok(),
            _ => None,
        };
        value.map_or_else(|| self.type_error(index, "an integer"), Ok)
    }
}

fn first_ip(entries: &[InterfaceAddress]) -> Value {
    Value::text(entries.first().map(|entry| ip_text(entry.address.ip())).unwrap_or_default())
}

fn ips(entries: &[InterfaceAddress]) -> Value {
    let ips: Vec<_> = entries.iter().map(|entry| ip_text(entry.address.ip())).collect();
    Value::text(ips.join(" "))
}

fn attr(args: Arguments<'_>) -> Result<Value, String> {
    let name = args.string(0)?;
    match args.get(1)? {
        Value::InterfaceAddress(entry) => attribute_of(entry, name),
        Value::InterfaceAddresses(entries) => {
            entries.first().map_or(Ok(Value::text("")), |entry| attribute_of(entry, name))
        }
        _ => args.type_error(1, "an interface address or a list of them"),
    }
}

fn join(args: Arguments<'_>) -> Result<Value, String> {
    let name = args.string(0)?;
    let separator = args.string(1)?;
    let mut text = String::new();
    for (index, entry) in args.entries(2)?.iter().enumerate() {
        text.push_str(if index == 0 { "" } else { separator });
        let _infallible = write!(text, "{}", attribute_of(entry, name)?);
    }
    Ok(Value::text(text))
}

/// Whether the first is equal to any of the others.
fn equal(args: Arguments<'_>) -> Result<bool, String> {
    let first = args.get(0)?;
    let mut any = false;
    for other in args.0.iter().skip(1) {
        let lists = |value| matches!(value, &Value::InterfaceAddresses(_) | &Value::Octets(_));
        let same_kind = std::mem::discriminant(first) == std::mem::discriminant(other);
        let nil = *first == Value::Nil || *other == Value::Nil;
        if lists(first) || lists(other) || !(same_kind || nil) {
            return Err(format!("cannot compare {} with {}", first.kind(), other.kind()));
        }
        any |= first == other;
    }
    Ok(any)
}

fn order(args: Arguments<'_>) -> Result<Ordering, String> {
    let a = args.get(0)?;
    let b = args.get(1)?;
    match (a, b) {
        (Value::Int(a), Value::Int(b)) => Ok(a.cmp(b)),
        (Value::Float(a), Value::Float(b)) => Ok(a.total_cmp(b)),
        (Value::Str(a), Value::Str(b)) => Ok(a.cmp(b)),
        _ => Err(format!("cannot order {} and {}", a.kind(), b.kind())),
    }
}

fn len(value: &Value) -> Result<usize, String> {
    match value {
        Value::Str(text) => Ok(text.len()),
        Value::InterfaceAddresses(entries) => Ok(entries.len()),
        Value::Octets(octets) => Ok(octets.len()),
        other => Err(format!("{} has no length", other.kind())),
    }
}

/// The `index` function. Indexing a string yields a byte.
fn index(args: Arguments<'_>) -> Result<Value, String> {
    let mut value = args.get(0)?.clone();
    for position in 1..args.0.len() {
        let count = len(&value).map_err(|_| format!("{} has no items", value.kind()))?;
        let at = usize::try_from(args.integer(position)?).ok().filter(|at| *at < count);
        let Some(at) = at else {
            return Err(format!("index {} is out of a range of {count}", args.get(position)?));
        };
        value = match &value {
            Value::InterfaceAddresses(entries) => Value::InterfaceAddress(entries[at].clone()),
            Value::Octets(octets) => Value::Int(octets[at].into()),
            Value::Str(text) => Value::Int(text.as_bytes()[at].into()),
            other => return Err(format!("{} has no items", other.kind())),
        };
    }
    Ok(value)
}

/// The `slice` function. Strings are sliced by bytes.
fn slice(args: Arguments<'_>) -> Result<Value, String> {
    let value = args.get(0)?;
    let count = len(value)?;
    let bound = |position: usize, default: usize| match args.0.get(position) {
        None => Ok(default),
        Some(_) => {
            let bound = args.integer(position)?;
            let fits = usize::try_from(bound).ok().filter(|bound| *bound <= count);
            fits.ok_or_else(|| format!("{bound} is out of a range of {count}"))
        }
    };
    let start = bound(1, 0)?;
    let end = bound(2, count)?;
    // Go's third index is a capacity. It is validated but has no effect.
    if start > end || bound(3, count)? < end {
        return Err(format!("invalid range {start} to {end}"));
    }
    match value {
        Value::InterfaceAddresses(entries) => {
            Ok(Value::InterfaceAddresses(entries[start..end].into()))
        }
        Value::Octets(octets) => Ok(Value::Octets(octets[start..end].into())),
        Value::Str(_) if args.0.len() > 3 => Err("a string takes two bounds at most".to_owned()),
        Value::Str(text) => text
            .get(start..end)
            .map(Value::text)
            .ok_or_else(|| format!("{start} to {end} cuts a character in two")),
        other => Err(format!("cannot slice {}", other.kind())),
    }
}
