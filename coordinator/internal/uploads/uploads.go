// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package uploads stores the files of weights that clients upload for recorded graphs.
//
// A model comes as many files, so a client first reserves space for all of them. The reservation
// protects its files from eviction until it ends or expires. Other files are evicted in least recently
// used order, unless a deployment needs them. Files survive a restart, and reservations do not.
//
// The HTTPS endpoint imports it to receive files, and package patches to serve them to agents.
package uploads

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/internal/base/digestdir"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// Errors that callers distinguish, besides digestdir.ErrFull and digestdir.ErrMismatch.
var (
	ErrQuota       = errors.New("the upload exceeds the client's quota")
	ErrNotReserved = errors.New("no space is reserved for the file; reserve it with PUT /v1/uploads/ID")
	ErrInvalid     = errors.New("the file is not a valid safetensors file")
)

const (
	// expireAfter is how long a reservation lasts without a request.
	expireAfter = time.Minute
	// maxReservations bounds those of one client.
	maxReservations = 64
	copyBytes       = 256 << 10
)

// Config describes a Store.
type Config struct {
	Dir    string
	Budget digestdir.Budget
	Quota  int64 // bytes of one client's reservations, and of its arriving files beyond them
	// InUse returns a new set of the digests that deployments need.
	InUse func(context.Context) (map[string]bool, error)
}

// Key identifies a reservation. The client chooses the ID.
type Key struct{ Client, ID string }

type reservation struct {
	bytes   int64    // of all its files
	files   []string // the digests that the client has computed so far
	renewed time.Time
}

// arrival is a file that is being received. It outlives the replacement of its reservation.
type arrival struct {
	key    Key
	digest string
	bytes  int64
}

// Store is the cache of uploaded weights. It is safe for concurrent use.
type Store struct {
	cfg   Config
	files *digestdir.Dir

	// admitting is held from a check of the free space until files counts the new file. It is locked before mu.
	admitting sync.Mutex

	mu           sync.Mutex
	reservations map[Key]*reservation
	arrivals     []*arrival
}

// Open opens or creates a store, and removes the files that a crash has truncated.
func Open(cfg Config) (*Store, error) {
	files, err := digestdir.Open(cfg.Dir, 0) // eviction needs to know the deployments
	if err != nil {
		return nil, fmt.Errorf("folder of uploaded weights: %w", err)
	}
	files.Keep(func(digest string) bool { return !errors.Is(checkHeader(files.Path(digest)), ErrInvalid) })
	return &Store{cfg: cfg, files: files, reservations: map[Key]*reservation{}}, nil
}

func checkHeader(path string) error {
	f, err := safetensors.Open(path)
	if format, ok := errors.AsType[*safetensors.FormatError](err); ok {
		return fmt.Errorf("%w: %w", ErrInvalid, format)
	} else if err != nil {
		return err
	}
	return f.Close()
}

// Files returns the stored files, for reading.
func (s *Store) Files() *digestdir.Dir { return s.files }

// Reserve creates or replaces a reservation for files with the given total size, and returns the digests
// that are not stored. digests may list only some of the files. It evicts nothing, because a later
// digest may name a stored file. After an error, the reservation does not exist.
func (s *Store) Reserve(ctx context.Context, key Key, bytes int64, digests []string) (missing []string, err error) {
	kept, err := s.cfg.InUse(ctx)
	if err != nil {
		return nil, err
	}
	s.admitting.Lock()
	defer s.admitting.Unlock()
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.reservations, key)
	s.addReservedFiles(kept)
	r := &reservation{bytes: bytes, renewed: time.Now()}
	for _, digest := range digests {
		if slices.Contains(r.files, digest) {
			continue
		}
		if _, _, ok := s.files.Find(digest); !ok {
			missing = append(missing, digest)
		}
		r.files, kept[digest] = append(r.files, digest), true
	}
	if err := s.checkQuota(key, r, s.arrivals); err != nil {
		return nil, err
	}
	if needed := s.unusedBytes(r, ""); needed > 0 {
		for _, other := range s.reservations {
			needed += s.unusedBytes(other, "")
		}
		if err := s.files.CheckSpace(s.cfg.Budget, needed, kept); err != nil {
			return nil, fmt.Errorf("the coordinator has no space for %v of weights: %w", tensor.Bytes(bytes), err)
		}
	}
	s.reservations[key] = r
	return missing, nil
}

// End ends a reservation, if it exists. Its complete files stay until they are evicted.
func (s *Store) End(key Key) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.reservations, key)
}

// Put stores a file of a reservation, after checking its digest and its header. After an error, nothing
// of the file remains. Several files of a reservation may arrive at once.
func (s *Store) Put(ctx context.Context, key Key, digest string, bytes int64, body io.Reader) error {
	if _, _, ok := s.files.Find(digest); ok {
		_, err := io.Copy(io.Discard, body)
		return err
	}
	kept, err := s.cfg.InUse(ctx)
	if err != nil {
		return err
	}
	s.admitting.Lock()
	endAdmission := sync.OnceFunc(s.admitting.Unlock)
	defer endAdmission()
	end, err := s.beginWrite(key, digest, bytes, kept)
	if err != nil {
		return err
	}
	defer end()
	path, release, err := s.files.Put(digest, bytes, func(w io.Writer) error {
		endAdmission()
		buffered := bufio.NewWriterSize(w, copyBytes) // a read returns only one TLS record of 16 KiB
		_, err := buffered.ReadFrom(body)
		return cmp.Or(err, buffered.Flush())
	})
	if err != nil {
		return err
	}
	err = checkHeader(path)
	release()
	if err != nil {
		s.files.Keep(func(other string) bool { return other != digest })
	}
	return err
}

// beginWrite frees the space for a file. The reservation does not expire until end is called.
func (s *Store) beginWrite(key Key, digest string, bytes int64, kept map[string]bool) (end func(), err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.addReservedFiles(kept)
	r := s.reservations[key]
	if r == nil || !slices.Contains(r.files, digest) || bytes > s.unusedBytes(r, digest) {
		return nil, ErrNotReserved
	}
	own := &arrival{key, digest, bytes}
	if err := s.checkQuota(key, r, append(slices.Clip(s.arrivals), own)); err != nil {
		return nil, err
	}
	if err := s.files.MakeSpace(s.cfg.Budget, bytes, kept); err != nil {
		return nil, fmt.Errorf("the coordinator has no space for %v of weights: %w", tensor.Bytes(r.bytes), err)
	}
	s.arrivals = append(s.arrivals, own)
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.arrivals = slices.DeleteFunc(s.arrivals, func(a *arrival) bool { return a == own })
		if current := s.reservations[key]; current != nil {
			current.renewed = time.Now()
		}
	}, nil
}

// The remaining methods require s.mu.

// addReservedFiles drops the expired reservations, and adds the files of the others to a set.
func (s *Store) addReservedFiles(digests map[string]bool) {
	maps.DeleteFunc(s.reservations, func(key Key, r *reservation) bool {
		return time.Since(r.renewed) > expireAfter && !slices.ContainsFunc(s.arrivals, func(a *arrival) bool { return a.key == key })
	})
	for _, r := range s.reservations {
		for _, digest := range r.files {
			digests[digest] = true
		}
	}
}

// unusedBytes returns the part of a reservation that is neither stored nor arriving. It marks the
// stored files as used. The file named except does not count, because its broken request may not have
// timed out when the client repeats it. checkQuota counts every copy.
func (s *Store) unusedBytes(r *reservation, except string) int64 {
	bytes := r.bytes
	for _, digest := range r.files {
		if digest == except {
			continue
		}
		_, used, _ := s.files.Find(digest)
		for _, a := range s.arrivals {
			if a.digest == digest {
				used = max(used, a.bytes)
			}
		}
		bytes -= used
	}
	return max(bytes, 0)
}

// checkQuota returns ErrQuota if a client exceeds its quota when r is its reservation under key, and these files are
// arriving. Each request writes its own copy of a file, so a repeated request counts again.
func (s *Store) checkQuota(key Key, r *reservation, arrivals []*arrival) error {
	if r.bytes > s.cfg.Quota {
		return fmt.Errorf("%w: it has %v, and client %s may upload %v at a time; raise uploads.client_quota on the coordinator, or put the model into a node's model folder",
			ErrQuota, tensor.Bytes(r.bytes), key.Client, tensor.Bytes(s.cfg.Quota))
	}
	used := map[string]int64{} // by ID: the reserved or the arriving bytes, whichever are more
	for _, a := range arrivals {
		if a.key.Client == key.Client {
			used[a.key.ID] += a.bytes
		}
	}
	used[key.ID] = max(used[key.ID], r.bytes)
	for k, other := range s.reservations {
		if k.Client == key.Client {
			used[k.ID] = max(used[k.ID], other.bytes)
		}
	}
	others := -r.bytes
	for _, bytes := range used {
		others += bytes
	}
	if others > s.cfg.Quota-r.bytes || len(used) > maxReservations {
		return fmt.Errorf("%w: client %s has other uploads of %v in progress; try again when they have ended", ErrQuota, key.Client, tensor.Bytes(others))
	}
	return nil
}
