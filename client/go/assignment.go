// The workers of a pool and their partitions, as a watch reports them. All languages share these rules.

package lockstep

import (
	"cmp"
	"context"
	"fmt"
	"hash/crc32"
	"iter"
	"slices"
	"strconv"
	"strings"
	"unicode"
)

const (
	membersSuffix    = "/members"
	partitionsSuffix = "/partitions"
	partitionsMax    = 1000
	nameBytesMax     = 512
	idBytesMax       = 255
	stuckListedMax   = 100
)

// PartitionOf returns the index of a key's partition: crc32(key) % count, as in the clients for other languages. It
// fails with [ErrInvalid] unless count is from 1 to 1,000.
func PartitionOf(key string, count int) (int, error) {
	if err := checkCount(count); err != nil {
		return 0, fmt.Errorf("lockstep: %w", err)
	}
	return int(crc32.ChecksumIEEE([]byte(key)) % uint32(count)), nil
}

// An Assignment is an immutable snapshot of the owners of a pool's partitions. The zero value has no workers.
type Assignment struct {
	owners []*Holder
}

// Count returns the partition count in effect, or 0 if the pool has no workers.
func (a Assignment) Count() int { return len(a.owners) }

// Owner returns the owner of a partition, whose Value is its address. It returns false if the partition is unowned or
// does not exist.
func (a Assignment) Owner(index int) (Holder, bool) {
	if index < 0 || index >= len(a.owners) || a.owners[index] == nil {
		return Holder{}, false
	}
	return *a.owners[index], true
}

// OwnerOf returns the [Assignment.Owner] of a key's partition.
func (a Assignment) OwnerOf(key string) (Holder, bool) {
	index, err := PartitionOf(key, a.Count())
	if err != nil {
		return Holder{}, false
	}
	return a.Owner(index)
}

// ObservePartitions yields the owners in a pool of [Client.Partitions], at first and after each change. It reconnects
// and ends like [Client.Observe].
//
// The result is a hint for routing. A partition can move at any time, so its worker must still use the fence.
func (c *Client) ObservePartitions(ctx context.Context, name string) iter.Seq2[Assignment, error] {
	return func(yield func(Assignment, error) bool) {
		if err := checkPoolName(name); err != nil {
			yield(Assignment{}, annotate("observe", name, err))
			return
		}
		members, slots := holdSet{}, holdSet{}
		for batch, err := range c.WatchPrefix(ctx, name) {
			if err != nil {
				yield(Assignment{}, err)
				return
			}
			members.apply(batch, name+membersSuffix)
			slots.apply(batch, name+partitionsSuffix)
			if !yield(newAssignment(workersOf(members), slots), nil) {
				return
			}
		}
	}
}

func newAssignment(workers []worker, slots holdSet) Assignment {
	if len(workers) == 0 {
		return Assignment{}
	}
	count := workers[0].count
	// The holds of an ended session disappear one by one, and its slots may belong to an earlier count.
	sessions := map[string]bool{}
	for _, w := range workers {
		if w.count == count {
			sessions[w.Session] = true
		}
	}
	owners := make([]*Holder, count)
	for _, holder := range slots {
		if sessions[holder.Session] && holder.Slot < count {
			owners[holder.Slot] = holder
		}
	}
	return Assignment{owners}
}

// A holdSet has the holders of one lock, by hold id.
type holdSet map[string]*Holder

func (s holdSet) apply(batch Batch, name string) {
	if batch.IsInitialState {
		clear(s)
	}
	for _, change := range batch.Changes {
		switch {
		case change.Name != name:
		case change.Held == nil:
			delete(s, change.HoldID)
		default:
			s[change.HoldID] = change.Held
		}
	}
}

// A memberValue is the value of a hold on NAME/members, such as "count=256 id=pod-3 leaving stuck=4,17".
type memberValue struct {
	count     int
	id        string
	isLeaving bool
	// stuck is for operators, and is not parsed.
	stuck []int
}

func (v memberValue) String() string {
	text := "count=" + strconv.Itoa(v.count)
	if v.id != "" {
		text += " id=" + v.id
	}
	if v.isLeaving {
		text += " leaving"
	}
	separator := " stuck="
	for _, index := range v.stuck[:min(len(v.stuck), stuckListedMax)] {
		text += separator + strconv.Itoa(index)
		separator = ","
	}
	return text
}

func parseMemberValue(text string) (value memberValue, isWorker bool) {
	words := strings.Split(text, " ")
	value.count, _ = strconv.Atoi(strings.TrimPrefix(words[0], "count="))
	value.isLeaving = slices.Contains(words, "leaving")
	for _, word := range words {
		if id, isID := strings.CutPrefix(word, "id="); isID {
			value.id = id
			break
		}
	}
	return value, checkCount(value.count) == nil && words[0] == "count="+strconv.Itoa(value.count)
}

// A worker is a holder of NAME/members with a valid value.
type worker struct {
	*Holder
	memberValue
	quota int
}

// workersOf returns the workers in the order in which they joined.
func workersOf(members holdSet) []worker {
	var workers []worker
	for _, holder := range members {
		if value, isWorker := parseMemberValue(holder.Value); isWorker {
			workers = append(workers, worker{Holder: holder, memberValue: value})
		}
	}
	slices.SortFunc(workers, func(a, b worker) int {
		// A lock's sessions have the form CELL:NUMBER with the same cell, so this order is numeric.
		bySession := cmp.Or(cmp.Compare(len(a.Session), len(b.Session)), cmp.Compare(a.Session, b.Session))
		return cmp.Or(cmp.Compare(a.Token, b.Token), bySession, cmp.Compare(a.RequestID, b.RequestID))
	})

	var active []*worker
	isTaken := map[string]bool{}
	for i := 0; i < len(workers) && workers[i].count == workers[0].count; i++ {
		w := &workers[i]
		if !w.isLeaving && (w.id == "" || !isTaken[w.id]) {
			active = append(active, w)
		}
		isTaken[w.id] = true
	}
	// The remainder goes to the oldest workers, so that a join raises no quota and a departure lowers none.
	for rank, w := range active {
		w.quota = w.count / len(active)
		if rank < w.count%len(active) {
			w.quota++
		}
	}
	return workers
}

func checkCount(count int) error {
	return invalid(checkRange("the partition count", count, 1, partitionsMax))
}

// checkPoolName applies all of the cluster's rules, so that a worker never joins a pool whose slots it cannot name.
func checkPoolName(name string) error {
	if _, err := namespaceOf(name); err != nil {
		return err
	}
	if strings.Contains(name+"/", "//") || strings.ContainsFunc(name, unicode.IsControl) {
		return fmt.Errorf("%w: a lock name has no empty segments or control characters, got %q", ErrInvalid, name)
	}
	return invalid(checkRange("the length of a worker pool's name", len(name), 1, nameBytesMax-len(partitionsSuffix)))
}
