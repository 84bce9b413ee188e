//! Finds the places of a source file where a small mistake could be.
//!
//! A mistake is a comparison that is a little off, a condition that is the other way round, a call
//! or an assignment left out, a wrong constant. Types stay the same, so nearly all of them compile.
//! Absent on purpose: tests, patterns, constants, and macros.

use std::ops::Range;
use std::path::Path;

use proc_macro2::Span;
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Attribute, BinOp, Expr, Lit, Meta, Stmt, UnOp};

use crate::switch::Switch;

/// Methods that are easily taken for each other.
const TWINS: [[&str; 2]; 6] = [
    ["min", "max"],
    ["any", "all"],
    ["is_some", "is_none"],
    ["is_ok", "is_err"],
    ["is_some_and", "is_none_or"],
    ["first_key_value", "last_key_value"],
];

/// A mistake that could be made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mistake {
    /// Where it is, in bytes of the file.
    at: Range<usize>,
    /// Its line, from 1.
    pub(crate) line: usize,
    /// What stands there instead. Nothing if the statement is left out.
    instead: Option<String>,
}

impl Mistake {
    /// Its switch in the file `path`.
    pub(crate) fn switch(&self, number: usize, path: &Path) -> Switch {
        let put = self.instead.clone().unwrap_or_default();
        Switch { name: number.to_string(), path: path.into(), at: self.at.clone(), put }
    }

    /// What was there, and what is there with the mistake.
    pub(crate) fn text(&self, source: &str) -> String {
        let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let right = words(&source[self.at.clone()]);
        match &self.instead {
            Some(wrong) => format!("{right}  ->  {}", words(wrong)),
            None => format!("left out: {right}"),
        }
    }
}

/// The mistakes that could be made in a source file.
pub(crate) fn mistakes(source: &str) -> syn::Result<Vec<Mistake>> {
    let file = syn::parse_file(source)?;
    let mut finder = Finder { source, found: Vec::new() };
    finder.visit_file(&file);
    Ok(finder.found)
}

struct Finder<'a> {
    source: &'a str,
    found: Vec<Mistake>,
}

impl Finder<'_> {
    fn text(&self, span: Span) -> &str {
        &self.source[span.byte_range()]
    }

    fn add(&mut self, span: Span, instead: Option<String>) {
        self.found.push(Mistake { at: span.byte_range(), line: span.start().line, instead });
    }

    /// A condition that is no comparison: the other way round.
    fn add_opposite(&mut self, condition: &Expr) {
        if matches!(condition, Expr::Call(_) | Expr::MethodCall(_) | Expr::Path(_) | Expr::Field(_)) {
            let opposite = format!("!({})", self.text(condition.span()));
            self.add(condition.span(), Some(opposite));
        }
    }
}

fn is_test(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| match &attribute.meta {
        Meta::List(list) => list.path.is_ident("cfg") && list.tokens.to_string().contains("test"),
        Meta::Path(path) => path.is_ident("test"),
        Meta::NameValue(_) => false,
    })
}

/// Whether a condition binds something, as `if let` does.
fn binds(condition: &Expr) -> bool {
    match condition {
        Expr::Let(_) => true,
        Expr::Binary(binary) => binds(&binary.left) || binds(&binary.right),
        _ => false,
    }
}

/// What is easily written instead of an operator.
fn twin(operator: &BinOp) -> Option<&'static str> {
    Some(match operator {
        BinOp::Lt(_) => "<=",
        BinOp::Le(_) => "<",
        BinOp::Gt(_) => ">=",
        BinOp::Ge(_) => ">",
        BinOp::Eq(_) => "!=",
        BinOp::Ne(_) => "==",
        BinOp::And(_) => "||",
        BinOp::Or(_) => "&&",
        _ => return None,
    })
}

impl<'ast> Visit<'ast> for Finder<'_> {
    fn visit_item_mod(&mut self, item: &'ast syn::ItemMod) {
        if !is_test(&item.attrs) {
            visit::visit_item_mod(self, item);
        }
    }

    fn visit_item_fn(&mut self, item: &'ast syn::ItemFn) {
        if item.sig.constness.is_none() && !is_test(&item.attrs) {
            visit::visit_item_fn(self, item);
        }
    }

    fn visit_impl_item_fn(&mut self, item: &'ast syn::ImplItemFn) {
        if item.sig.constness.is_none() && !is_test(&item.attrs) {
            visit::visit_impl_item_fn(self, item);
        }
    }

    fn visit_item_const(&mut self, _: &'ast syn::ItemConst) {}
    fn visit_item_static(&mut self, _: &'ast syn::ItemStatic) {}
    fn visit_impl_item_const(&mut self, _: &'ast syn::ImplItemConst) {}
    fn visit_pat(&mut self, _: &'ast syn::Pat) {}
    fn visit_type(&mut self, _: &'ast syn::Type) {}
    fn visit_generic_argument(&mut self, _: &'ast syn::GenericArgument) {}

    fn visit_expr_repeat(&mut self, repeat: &'ast syn::ExprRepeat) {
        self.visit_expr(&repeat.expr);
    }

    fn visit_stmt(&mut self, statement: &'ast Stmt) {
        if let Stmt::Expr(Expr::Call(_) | Expr::MethodCall(_) | Expr::Assign(_) | Expr::Binary(_), Some(_)) =
            statement
        {
            self.add(statement.span(), None);
        }
        visit::visit_stmt(self, statement);
    }

    fn visit_expr_if(&mut self, branch: &'ast syn::ExprIf) {
        self.add_opposite(&branch.cond);
        visit::visit_expr_if(self, branch);
    }

    fn visit_arm(&mut self, arm: &'ast syn::Arm) {
        if let Some((_, guard)) = &arm.guard {
            self.add_opposite(guard);
        }
        visit::visit_arm(self, arm);
    }

    fn visit_expr_binary(&mut self, binary: &'ast syn::ExprBinary) {
        let (left, right) = (binary.left.span(), binary.right.span());
        let is_chain = matches!(binary.op, BinOp::And(_) | BinOp::Or(_));
        if let Some(twin) = twin(&binary.op)
            && !(is_chain && (binds(&binary.left) || binds(&binary.right)))
        {
            let wrong = format!("{} {twin} {}", self.text(left), self.text(right));
            self.add(binary.span(), Some(wrong));
        }
        if let (BinOp::Add(_) | BinOp::Sub(_), Expr::Lit(literal)) = (&binary.op, &*binary.right)
            && let Lit::Int(number) = &literal.lit
            && let Ok(value) = number.base10_parse::<u64>()
        {
            self.add(right, Some(format!("{}{}", u64::from(value == 0), number.suffix())));
        }
        visit::visit_expr_binary(self, binary);
    }

    fn visit_expr_unary(&mut self, unary: &'ast syn::ExprUnary) {
        if let UnOp::Not(_) = unary.op {
            let wrong = self.text(unary.expr.span()).to_string();
            self.add(unary.span(), Some(wrong));
        }
        visit::visit_expr_unary(self, unary);
    }

    fn visit_expr_method_call(&mut self, call: &'ast syn::ExprMethodCall) {
        let name = call.method.to_string();
        for [one, other] in TWINS.into_iter().flat_map(|[one, other]| [[one, other], [other, one]]) {
            if name == one && (call.args.len() == 1 || name.starts_with("is_") || name.ends_with("value")) {
                let (whole, method) = (call.span().byte_range(), call.method.span().byte_range());
                let (before, after) =
                    (&self.source[whole.start..method.start], &self.source[method.end..whole.end]);
                self.add(call.span(), Some(format!("{before}{other}{after}")));
            }
        }
        visit::visit_expr_method_call(self, call);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "fn f(a: u64, v: &mut Vec<u64>) -> bool {\n    if a < 3 && !v.is_empty() {\n        v.push(a + 1);\n    }\n    \
                          v.iter().any(|one| *one == a)\n}\n#[cfg(test)]\nmod tests { fn t() { assert!(1 < 2); f(); } }\n";

    #[test]
    fn mistakes_are_found_and_switched_on_by_number() {
        let found = mistakes(SOURCE).unwrap();
        let texts: Vec<_> = found.iter().map(|mistake| (mistake.line, mistake.text(SOURCE))).collect();
        let right = [
            (2, "a < 3 && !v.is_empty()  ->  a < 3 || !v.is_empty()"),
            (2, "a < 3  ->  a <= 3"),
            (2, "!v.is_empty()  ->  v.is_empty()"),
            (3, "left out: v.push(a + 1);"),
            (3, "1  ->  0"),
            (5, "v.iter().any(|one| *one == a)  ->  v.iter().all(|one| *one == a)"),
            (5, "*one == a  ->  *one != a"),
        ];
        assert_eq!(texts, right.map(|(line, text)| (line, text.to_string())));
        let switches: Vec<_> =
            (0..).zip(&found).map(|(number, one)| one.switch(number, Path::new(""))).collect();
        let text = crate::switch::insert(SOURCE, switches.iter());
        assert_eq!(text.lines().count(), SOURCE.lines().count());
        assert_eq!(mistakes(&text).map(|_| ()).map_err(|error| error.to_string()), Ok(()));
        let line = "    if (if crate::mutant(\"0\") { a < 3 || !v.is_empty() } else { \
                    (if crate::mutant(\"1\") { a <= 3 } else { a < 3 }) && \
                    (if crate::mutant(\"2\") { v.is_empty() } else { !v.is_empty() }) }) {";
        assert_eq!(text.lines().nth(1), Some(line));
        assert!(crate::switch::names(line).eq(["0", "1", "2"]));
    }
}
