//! A slab of jobs in flight. Each key carries a generation, so a late reply for a finished job never reaches the next
//! job in the same slot.

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct JobId {
    pub index: u32,
    pub generation: u32,
}

impl JobId {
    /// The bounds of all ids, for range queries.
    pub const MIN: Self = Self { index: 0, generation: 0 };
    pub const MAX: Self = Self { index: u32::MAX, generation: u32::MAX };
}

#[derive(Debug)]
pub struct Jobs<T> {
    slots: Vec<(u32, Option<T>)>,
    free: Vec<u32>,
}

impl<T> Default for Jobs<T> {
    fn default() -> Self {
        Self { slots: Vec::new(), free: Vec::new() }
    }
}

impl<T> Jobs<T> {
    pub fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn insert(&mut self, job: T) -> JobId {
        if let Some(index) = self.free.pop() {
            let (generation, slot) = &mut self.slots[index as usize];
            *generation = generation.wrapping_add(1);
            *slot = Some(job);
            return JobId { index, generation: *generation };
        }
        self.slots.push((0, Some(job)));
        JobId { index: self.slots.len() as u32 - 1, generation: 0 }
    }

    pub fn get_mut(&mut self, id: JobId) -> Option<&mut T> {
        let (generation, slot) = self.slots.get_mut(id.index as usize)?;
        if *generation == id.generation { slot.as_mut() } else { None }
    }

    pub fn get(&self, id: JobId) -> Option<&T> {
        let (generation, slot) = self.slots.get(id.index as usize)?;
        if *generation == id.generation { slot.as_ref() } else { None }
    }

    pub fn remove(&mut self, id: JobId) -> Option<T> {
        let (generation, slot) = self.slots.get_mut(id.index as usize)?;
        if *generation != id.generation {
            return None;
        }
        let job = slot.take()?;
        self.free.push(id.index);
        Some(job)
    }

    pub fn ids(&self) -> impl Iterator<Item = JobId> + '_ {
        self.slots
            .iter()
            .enumerate()
            .filter(|(_, (_, slot))| slot.is_some())
            .map(|(index, &(generation, _))| JobId { index: index as u32, generation })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_of_a_finished_job_never_refers_to_its_successor() {
        let mut jobs = Jobs::default();
        let first = jobs.insert("first");
        assert_eq!(jobs.remove(first), Some("first"));
        let second = jobs.insert("second");
        assert_eq!(first.index, second.index);
        assert_eq!(jobs.get_mut(first), None);
        assert_eq!(jobs.remove(first), None);
        assert_eq!(jobs.get(second), Some(&"second"));
        assert_eq!(jobs.len(), 1);
    }
}
