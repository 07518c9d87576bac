//! Threads for the reads that overlap another one. Each read waits for the disk, and the front end has only two threads.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::engine::Queue;
use super::spawn;
use crate::lock;

const THREADS_MAX: usize = 15;

type Read = Box<dyn FnOnce() + Send>;

pub(super) struct Readers {
    /// The front end limits their number.
    waiting: Queue<Read>,
    /// The reads that wait or run.
    unfinished: AtomicUsize,
    threads: Mutex<usize>,
}

impl Readers {
    pub fn new() -> Self {
        Self { waiting: Queue::new(), unfinished: AtomicUsize::new(0), threads: Mutex::new(0) }
    }

    /// A lone read runs on the calling thread, which saves a context switch.
    pub fn run(&'static self, read: impl FnOnce() + Send + 'static) {
        let others = self.unfinished.fetch_add(1, Ordering::Relaxed);
        let read = move || {
            read();
            self.unfinished.fetch_sub(1, Ordering::Relaxed);
        };
        if others > 0 && self.add_thread(others) { self.waiting.push(Box::new(read)) } else { read() }
    }

    /// Starts a thread if there are fewer than `wanted`. Returns whether there is any.
    fn add_thread(&'static self, wanted: usize) -> bool {
        let serve = || loop {
            self.waiting.pop(Duration::MAX).into_iter().for_each(|read| read());
        };
        let mut threads = lock(&self.threads);
        if *threads < wanted.min(THREADS_MAX) && spawn("volume-read", serve).is_ok() {
            *threads += 1;
        }
        *threads > 0
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Barrier, mpsc};

    use super::*;

    #[test]
    fn overlapping_reads_wait_for_the_disk_together() {
        let readers: &'static Readers = Box::leak(Box::new(Readers::new()));
        let (disk, (sender, begun)) = (Arc::new(Barrier::new(THREADS_MAX + 2)), mpsc::channel());
        let read = || {
            let (disk, sender) = (disk.clone(), sender.clone());
            move || {
                sender.send(std::thread::current().id()).unwrap();
                disk.wait();
            }
        };
        let first = read();
        let caller = std::thread::spawn(move || readers.run(first));
        assert_eq!(begun.recv().unwrap(), caller.thread().id());
        for _ in 0..THREADS_MAX {
            readers.run(read());
            begun.recv_timeout(Duration::from_secs(60)).unwrap();
        }

        let last = sender.clone();
        readers.run(move || last.send(std::thread::current().id()).unwrap());
        assert_eq!(*lock(&readers.threads), THREADS_MAX);
        disk.wait();
        begun.recv_timeout(Duration::from_secs(60)).unwrap();
    }
}
