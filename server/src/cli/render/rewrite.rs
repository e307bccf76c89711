//! Adds filters to a template's source where minijinja has no hook. Every token stays on its line.
//!
//! | Written | Compiled | So that |
//! |---|---|---|
//! | `a ~ b` | `(a)\|_text ~ (b)\|_text` | booleans and null print as in JSON |
//! | `set ns.a = b` | `set ns.a = (b)\|_shallow(offset)` | a loop that keeps nesting a value fails before the stack overflows |
//!
//! `offset` is the position of the assignment in the source. `_shallow` uses it to count how often each one has run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use minijinja::machinery::ast::{BinOpKind, Call, CallArg, Expr, Macro, Stmt};
use minijinja::machinery::{Token, parse, tokenize};
use minijinja::syntax::SyntaxConfig;
use minijinja::{Environment, Error, State, Value};

use super::builtins::{DEPTH_MAX, ensure_shallow, normalize};

const OPEN: &str = "(";
/// This ends with a space, because a keyword may follow at once, as in `"a" ~ "b"if c`.
const CLOSE_TEXT: &str = ")|_text ";

/// The parts of the source to rewrite, as a walk of the syntax tree finds them. Each map leads from the byte offset of
/// a start to that of its end.
#[derive(Default)]
struct Spans {
    /// The chains of concatenations, such as `a ~ b ~ c`.
    chains: BTreeMap<u32, u32>,
    assignments: BTreeMap<u32, u32>,
}

pub(super) fn rewrite(name: &str, source: &str, syntax: &SyntaxConfig) -> Result<String, Error> {
    let mut spans = Spans::default();
    spans.visit_statement(&parse(source, name, syntax.clone())?);

    let mut rewritten = String::new();
    let mut copied_bytes = 0;
    for (offset, text) in insertions(spans, source, syntax) {
        rewritten.push_str(&source[copied_bytes..offset as usize]);
        rewritten.push_str(&text);
        copied_bytes = offset as usize;
    }
    rewritten.push_str(&source[copied_bytes..]);
    Ok(rewritten)
}

/// Returns the texts to insert with their byte offsets, in the order of the source.
fn insertions(spans: Spans, source: &str, syntax: &SyntaxConfig) -> Vec<(u32, String)> {
    // Only the tokens tell where `~` and `=` are.
    let mut insertions = Vec::new();
    let mut equal_signs = BTreeSet::new();
    for (token, span) in tokenize(source, false, syntax.clone()).map_while(Result::ok) {
        if matches!(token, Token::Tilde) {
            insertions.extend([(span.start_offset, CLOSE_TEXT.to_owned()), (span.end_offset, OPEN.to_owned())]);
        } else if matches!(token, Token::Assign) {
            equal_signs.insert(span.end_offset);
        }
    }

    for (start, end) in spans.chains {
        insertions.extend([(start, OPEN.to_owned()), (end, CLOSE_TEXT.to_owned())]);
    }
    for (start, end) in spans.assignments {
        let value = equal_signs.range(start..).next().expect("an assignment has an equals sign");
        insertions.extend([(*value, OPEN.to_owned()), (end, format!(")|_shallow({start})"))]);
    }

    // The sort is stable, so a chain closes before the assignment around it.
    insertions.sort_by_key(|(at, _)| *at);
    insertions
}

/// Adds the two filters that a rewritten template uses. Call it for each evaluation, since it counts assignments.
pub(super) fn add_filters(environment: &mut Environment<'static>) {
    environment.add_filter("_text", |state: &State<'_, '_>, value: Value| {
        // The operator itself charges for strings, and refuses an undefined value.
        if value.as_str().is_some() || value.is_undefined() {
            return Ok(value);
        }
        normalize(state, &value, 0).map(|normalized| normalized.unwrap_or(value))
    });

    let counts = Mutex::new(BTreeMap::<u32, usize>::new());
    environment.add_filter("_shallow", move |state: &State<'_, '_>, value: Value, assignment: u32| {
        let mut counts = counts.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.entry(assignment).or_default();
        *count += 1;
        // A check of every assignment would make appending to a list quadratic.
        if *count >= DEPTH_MAX && count.is_power_of_two() {
            ensure_shallow(state, &value, 0)?;
        }
        Ok::<_, Error>(value)
    });
}

impl Spans {
    fn visit_statement(&mut self, statement: &Stmt<'_>) {
        match statement {
            Stmt::EmitRaw(_) | Stmt::Continue(_) | Stmt::Break(_) => {}
            Stmt::Template(node) => self.visit_block([], &node.children),
            Stmt::EmitExpr(node) => self.visit_expression(&node.expr),
            Stmt::ForLoop(node) => {
                self.visit_block(node.filter_expr.iter().chain([&node.iter]), node.body.iter().chain(&node.else_body))
            }
            Stmt::IfCond(node) => self.visit_block([&node.expr], node.true_body.iter().chain(&node.false_body)),
            Stmt::WithBlock(node) => self.visit_block(node.assignments.iter().map(|(_, value)| value), &node.body),
            Stmt::SetBlock(node) => self.visit_block(&node.filter, &node.body),
            Stmt::AutoEscape(node) => self.visit_block([&node.enabled], &node.body),
            Stmt::FilterBlock(node) => self.visit_block([&node.filter], &node.body),
            Stmt::Macro(node) => self.visit_declaration(node),
            Stmt::Do(node) => self.visit_call(&node.call),
            Stmt::CallBlock(node) => {
                self.visit_call(&node.call);
                self.visit_declaration(&node.macro_decl);
            }
            Stmt::Set(node) => {
                // A plain variable does not outlive one pass of a loop.
                if !matches!(node.target, Expr::Var(_)) {
                    self.assignments.insert(node.span().start_offset, node.span().end_offset);
                }
                self.visit_expression(&node.expr);
            }
        }
    }

    fn visit_expression(&mut self, expression: &Expr<'_>) {
        match expression {
            Expr::Var(_) | Expr::Const(_) => {}
            Expr::Slice(node) => {
                self.visit_all([&node.start, &node.stop, &node.step].into_iter().flatten().chain([&node.expr]))
            }
            Expr::UnaryOp(node) => self.visit_expression(&node.expr),
            Expr::Compare(node) => self.visit_all(node.ops.iter().map(|op| &op.expr).chain([&node.expr])),
            Expr::IfExpr(node) => self.visit_all(node.false_expr.iter().chain([&node.test_expr, &node.true_expr])),
            Expr::Filter(node) => self.visit_all(node.args.iter().map(value_of).chain(&node.expr)),
            Expr::Test(node) => self.visit_all(node.args.iter().map(value_of).chain([&node.expr])),
            Expr::GetAttr(node) => self.visit_expression(&node.expr),
            Expr::GetItem(node) => self.visit_all([&node.expr, &node.subscript_expr]),
            Expr::Call(node) => self.visit_call(node),
            Expr::List(node) => self.visit_all(&node.items),
            Expr::Tuple(node) => self.visit_all(&node.items),
            Expr::Map(node) => self.visit_all(node.keys.iter().chain(&node.values)),
            Expr::BinOp(node) => {
                // The operators of `a ~ b ~ c` share their start, and the outermost comes first.
                if matches!(node.op, BinOpKind::Concat) {
                    self.chains.entry(node.span().start_offset).or_insert(node.span().end_offset);
                }
                self.visit_all([&node.left, &node.right]);
            }
        }
    }

    fn visit_declaration(&mut self, declared: &Macro<'_>) {
        self.visit_block(&declared.defaults, &declared.body);
    }

    fn visit_call(&mut self, call: &Call<'_>) {
        self.visit_all(call.args.iter().map(value_of).chain([&call.expr]));
    }

    fn visit_block<'a>(
        &mut self,
        head: impl IntoIterator<Item = &'a Expr<'a>>,
        body: impl IntoIterator<Item = &'a Stmt<'a>>,
    ) {
        self.visit_all(head);
        for statement in body {
            self.visit_statement(statement);
        }
    }

    fn visit_all<'a>(&mut self, expressions: impl IntoIterator<Item = &'a Expr<'a>>) {
        for expression in expressions {
            self.visit_expression(expression);
        }
    }
}

const fn value_of<'a>(argument: &'a CallArg<'a>) -> &'a Expr<'a> {
    let (CallArg::Pos(value) | CallArg::Kwarg(_, value) | CallArg::PosSplat(value) | CallArg::KwargSplat(value)) =
        argument;
    value
}
