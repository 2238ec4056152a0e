//! Runs the async service of the client's README.

pub mod service;

#[test]
fn page_prints_the_whole_program() {
    let page = include_str!("../../../../../client/README.md");
    let blocks = page.split("```rust,ignore\n").skip(1).filter_map(|rest| rest.split("```").next());
    let (_, program) = include_str!("service.rs").split_once("\n\n").unwrap();
    assert_eq!(blocks.collect::<Vec<_>>().join("\n"), program);
}
