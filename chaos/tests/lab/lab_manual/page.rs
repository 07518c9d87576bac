//! Reads the `sh` blocks of a page of the manual, and accounts for each of them.
//!
//! A `text` block that directly follows an `sh` block is its output. The line before an `sh` block may be a comment:
//!
//! | Comment | Meaning |
//! |---|---|
//! | `<!-- repeated -->` | The block only looks at the cluster. It is repeated until it succeeds and has its output. |
//! | `<!-- not run: REASON -->` | No test can run the block. |

use std::fs;
use std::path::Path;

/// One `sh` block that a test must run.
#[derive(Debug)]
pub struct Block {
    heading: String,
    pub script: String,
    /// Empty if the page shows no output.
    pub output: String,
    pub is_repeated: bool,
}

/// The blocks of a page that no test has taken yet.
pub struct Page {
    name: String,
    blocks: Vec<Block>,
}

impl Page {
    /// Reads `docs/NAME`.
    pub fn open(name: &str) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(name);
        Self::parse(name, &fs::read_to_string(path).unwrap())
    }

    fn parse(name: &str, text: &str) -> Self {
        let mut blocks: Vec<Block> = Vec::new();
        let mut heading = "";
        let mut follows_block = false;
        // Prose and code alternate, so a comment in a block is not taken for a heading.
        let mut parts = text.split("\n```");
        while let Some(prose) = parts.next() {
            assert!(!prose.contains("```"), "{name} has an indented block, which no test would run");
            let Some(code) = parts.next() else { break };
            heading = prose.lines().rfind(|line| line.starts_with('#')).unwrap_or(heading);
            let comment = prose.lines().last().unwrap_or_default();
            let is_output = std::mem::take(&mut follows_block) && prose.trim().is_empty();
            match code.split_once('\n').unwrap() {
                ("sh", _) if comment.starts_with("<!-- not run: ") => {}
                ("sh", script) => {
                    blocks.push(Block {
                        heading: heading.trim_start_matches(['#', ' ']).into(),
                        script: script.into(),
                        output: String::new(),
                        is_repeated: comment == "<!-- repeated -->",
                    });
                    follows_block = true;
                }
                ("text", output) if is_output => blocks.last_mut().unwrap().output = output.into(),
                _ => panic!("{name} has a block that is neither commands nor their output:\n{code}"),
            }
        }
        Self { name: name.into(), blocks }
    }

    /// Takes the blocks of the next section that has any. Its heading must start with `heading`, so a test follows the
    /// page in the reader's order.
    pub fn take(&mut self, heading: &str) -> Vec<Block> {
        let count = self.blocks.iter().take_while(|block| block.heading.starts_with(heading)).count();
        assert!(count > 0, "the next block of {} is not under {heading:?}: {:?}", self.name, self.blocks.first());
        self.blocks.drain(..count).collect()
    }

    /// Drops the blocks before a heading, for a test that needs only a part of the page.
    pub fn skip_to(&mut self, heading: &str) {
        let count = self.blocks.iter().take_while(|block| !block.heading.starts_with(heading)).count();
        self.blocks.drain(..count);
    }

    /// Panics if a block was not taken.
    pub fn finish(self) {
        assert!(self.blocks.is_empty(), "no test runs these blocks of {}: {:#?}", self.name, self.blocks);
    }
}

#[test]
#[should_panic(expected = "forgotten")]
fn a_block_that_is_neither_run_nor_excused_fails() {
    let text = "# A\n\n```sh\nls\n```\n\n```text\nfile\n```\n\n<!-- not run: why -->\n```sh\nreboot\n```\n\n\
                # B\n\n```sh\nforgotten\n```\n";
    let mut page = Page::parse("page", text);
    let blocks = page.take("A");
    assert_eq!(blocks.iter().map(|block| [&block.script, &block.output]).collect::<Vec<_>>(), [["ls", "file"]]);
    page.finish();
}
