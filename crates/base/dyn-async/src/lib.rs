//! `#[dyn_async]` gives a trait `async` methods that can be called through `dyn`.
//!
//! It does the job of `#[async_trait]`, which remains for the traits of other crates. That macro
//! gives each method lifetime bounds, under which the compiler proves anew that every type in the
//! future is `Send`. Here all borrows share one lifetime without bounds, so the proofs are cached
//! (ADR 66).

use std::mem;

use proc_macro::TokenStream;
use quote::{ToTokens, format_ident, quote};
use syn::{
    Block, FnArg, ImplItem, Item, Lifetime, Pat, ReceiverKind, ReturnType, Signature, TraitItem,
    Type, TypeReference, parse_macro_input, parse_quote,
    visit_mut::{self, VisitMut},
};

/// Put it on the trait and on each `impl`. The methods then return boxed futures that are `Send`.
#[proc_macro_attribute]
pub fn dyn_async(_: TokenStream, item: TokenStream) -> TokenStream {
    let mut item = parse_macro_input!(item as Item);
    match &mut item {
        Item::Trait(definition) => {
            for member in &mut definition.items {
                if let TraitItem::Fn(method) = member {
                    desugar(&mut method.sig, method.default.as_mut());
                }
            }
        }
        Item::Impl(implementation) => {
            for member in &mut implementation.items {
                if let ImplItem::Fn(method) = member {
                    desugar(&mut method.sig, Some(&mut method.block));
                }
            }
        }
        _ => return quote!(compile_error!("expected a trait or an impl");).into(),
    }
    item.into_token_stream().into()
}

fn desugar(signature: &mut Signature, body: Option<&mut Block>) {
    if signature.asyncness.take().is_none() {
        return;
    }
    let output: Type = match &signature.output {
        ReturnType::Default => parse_quote!(()),
        ReturnType::Type(_, output) => parse_quote!(#output),
    };
    signature.generics.params.insert(0, parse_quote!('call));
    signature.inputs.iter_mut().for_each(|input| OneLifetime.visit_fn_arg_mut(input));
    signature.output = parse_quote! {
        -> ::std::pin::Pin<Box<dyn Future<Output = #output> + Send + 'call>>
    };
    let Some(body) = body else { return };
    let captures = signature.inputs.iter_mut().enumerate().map(|(at, input)| capture(input, at));
    let statements = &body.stmts;
    body.stmts = parse_quote! {
        Box::pin(async move {
            // Fixes the type to which the body's `return`s coerce.
            if let Some(__output) = None::<#output> {
                return __output;
            }
            #(#captures)*
            #[allow(clippy::diverging_sub_expression)]
            let __output: #output = { #(#statements)* };
            #[allow(unreachable_code)]
            __output
        })
    };
}

/// Moves an argument into the future, so that an unused one lives as long as in an `async fn`.
fn capture(input: &mut FnArg, position: usize) -> impl ToTokens {
    let FnArg::Typed(argument) = input else { return quote!(let _ = &self;) };
    if let Pat::Ident(binding) = &mut *argument.pat {
        let (mutability, name) = (binding.mutability.take(), &binding.ident);
        return quote!(let #mutability #name = #name;);
    }
    let name = format_ident!("__argument{position}");
    let pattern = mem::replace(&mut *argument.pat, parse_quote!(#name));
    quote!(let #name = #name; let #pattern = #name;)
}

/// Replaces each elided lifetime by `'call`.
struct OneLifetime;

impl VisitMut for OneLifetime {
    fn visit_receiver_kind_mut(&mut self, receiver: &mut ReceiverKind) {
        if let ReceiverKind::Reference(_, lifetime @ None, _) = receiver {
            *lifetime = Some(parse_quote!('call));
        }
    }

    fn visit_type_reference_mut(&mut self, reference: &mut TypeReference) {
        reference.lifetime.get_or_insert_with(|| parse_quote!('call));
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = parse_quote!('call);
        }
    }
}
