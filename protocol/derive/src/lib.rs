//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! The derive macro behind `rialto_data::build!`.

use proc_macro::{Spacing, TokenStream, TokenTree};

/// Implements `Build` for a struct of `rialto-data` that has named fields and no generic parameters.
#[proc_macro_derive(Build)]
pub fn derive_build(item: TokenStream) -> TokenStream {
    let item: Vec<TokenTree> = item.into_iter().collect();
    let [.., TokenTree::Ident(name), TokenTree::Group(body)] = &item[..] else {
        panic!("`Build` needs a struct with named fields and no generic parameters");
    };
    let fields = without_attributes(body.stream());
    let names = field_names(&fields).join(", ");
    let fields = TokenStream::from_iter(fields);
    let code = format!(
        "const _: () = {{
            pub struct {name}Fields {{ {fields} }}
            impl crate::build::Build for {name} {{
                type Fields = {name}Fields;
                fn from_fields({name}Fields {{ {names} }}: {name}Fields) -> Self {{ Self {{ {names} }} }}
                fn into_fields(Self {{ {names} }}: Self) -> {name}Fields {{ {name}Fields {{ {names} }} }}
            }}
        }};"
    );
    code.parse().expect("the generated code is valid")
}

fn without_attributes(fields: TokenStream) -> Vec<TokenTree> {
    let mut kept = Vec::new();
    let mut tokens = fields.into_iter();
    while let Some(token) = tokens.next() {
        match token {
            TokenTree::Punct(mark) if mark == '#' => drop(tokens.next()),
            token => kept.push(token),
        }
    }
    kept
}

/// The identifiers that precede a single colon.
fn field_names(fields: &[TokenTree]) -> Vec<String> {
    let names = fields.windows(2).filter_map(|pair| match pair {
        [TokenTree::Ident(name), TokenTree::Punct(mark)] if *mark == ':' && mark.spacing() == Spacing::Alone => {
            Some(name.to_string())
        }
        _ => None,
    });
    names.collect()
}
