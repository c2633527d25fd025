//! Attribute macros for the sq broker.

use proc_macro::TokenStream;
use quote::{ToTokens, quote};
use syn::visit_mut::{self, VisitMut};
use syn::{ItemFn, Lifetime, ReturnType, parse_macro_input, parse_quote};

/// Makes an `async fn` return a boxed future, so that it compiles once, in its own crate.
///
/// The future and all elided references share one lifetime. async-recursion would relate them by
/// bounds, under which rustc caches no proof of `Send`. That tripled sq-partition's type check.
///
/// ```
/// #[sq_macros::boxed]
/// async fn longer(a: &str, b: std::borrow::Cow<'_, str>) -> usize {
///     a.len().max(b.len())
/// }
/// let (a, mut cx) = ("abc".to_owned(), std::task::Context::from_waker(std::task::Waker::noop()));
/// let mut future: std::pin::Pin<Box<dyn Future<Output = usize> + Send>> = longer(&a, "d".into());
/// assert_eq!(future.as_mut().poll(&mut cx), 3.into());
/// ```
#[proc_macro_attribute]
pub fn boxed(_: TokenStream, item: TokenStream) -> TokenStream {
    let mut function = parse_macro_input!(item as ItemFn);
    let (signature, body) = (&mut function.sig, &function.block);
    NameLifetimes.visit_signature_mut(signature);
    let output = match &signature.output {
        ReturnType::Default => quote!(()),
        ReturnType::Type(_, output) => quote!(#output),
    };
    signature.asyncness = None;
    signature.generics.params.insert(0, parse_quote!('future));
    signature.output =
        parse_quote!(-> std::pin::Pin<Box<dyn Future<Output = #output> + Send + 'future>>);
    function.block = parse_quote!({ Box::pin(async move #body) });
    function.into_token_stream().into()
}

struct NameLifetimes;

impl VisitMut for NameLifetimes {
    fn visit_receiver_mut(&mut self, receiver: &mut syn::Receiver) {
        if let syn::ReceiverKind::Reference(_, lifetime, _) = &mut receiver.kind {
            lifetime.get_or_insert(parse_quote!('_));
        }
        visit_mut::visit_receiver_mut(self, receiver);
    }

    fn visit_type_reference_mut(&mut self, reference: &mut syn::TypeReference) {
        reference.lifetime.get_or_insert(parse_quote!('_));
        visit_mut::visit_type_reference_mut(self, reference);
    }

    fn visit_lifetime_mut(&mut self, lifetime: &mut Lifetime) {
        if lifetime.ident == "_" {
            *lifetime = parse_quote!('future);
        }
    }

    // The references in `Fn(&T)` are for any lifetime.
    fn visit_parenthesized_generic_arguments_mut(
        &mut self,
        _: &mut syn::ParenthesizedGenericArguments,
    ) {
    }
}
