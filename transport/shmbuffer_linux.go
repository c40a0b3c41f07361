// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// lendingLimit is how long giving a shared-memory buffer may take.
	lendingLimit = 2 * time.Second
	// maxBorrowers is how many may ask for one at a time.
	maxBorrowers = 64
)

// place is the same for processes that can share memory: those of one boot of one
// machine, in one network namespace; zero if that cannot be told.
func place() (id [16]byte) {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return id
	}
	namespace, err := os.Readlink("/proc/self/ns/net")
	if err != nil {
		return id
	}
	sum := sha256.Sum256(append(boot, namespace...))
	return [16]byte(sum[:])
}

// shmServer passes each shared-memory buffer of a Host to the peer that it is meant for.
type shmServer struct {
	socket   [16]byte
	secret   [32]byte // the peers' tokens come from it
	listener *net.UnixListener

	mu      sync.Mutex
	lastID  uint32
	shelves map[uint32]lent // and areas that are passed by reference
	shown   map[view]uint32
}

// view is an area as one peer sees it.
type view struct {
	area *area
	peer NodeID
}

type lent struct {
	token [16]byte // of the peer that may have it
	fd    int
}

// to is what a peer must know to get its shared-memory buffers.
func (l *shmServer) to(peer NodeID) shmPeer {
	mac := hmac.New(sha256.New, l.secret[:])
	mac.Write([]byte(peer))
	return shmPeer{socket: l.socket, token: [16]byte(mac.Sum(nil))}
}

func abstract(socket [16]byte) *net.UnixAddr {
	return &net.UnixAddr{Net: "unix", Name: "@distorch-" + hex.EncodeToString(socket[:])}
}

func newShmServer() (*shmServer, error) {
	l := &shmServer{shelves: map[uint32]lent{}, shown: map[view]uint32{}}
	if _, err := rand.Read(l.socket[:]); err != nil {
		return nil, err
	}
	if _, err := rand.Read(l.secret[:]); err != nil {
		return nil, err
	}
	var err error
	l.listener, err = net.ListenUnix("unix", abstract(l.socket))
	return l, err
}

// shmClient is a process that asks for a shared-memory buffer.
type shmClient struct {
	conn   *net.UnixConn
	served chan struct{} // closed at the end
}

func (b *shmClient) end() {
	_ = b.conn.Close() // or it was closed before
	<-b.served
}

// run answers until ctx ends. Every process of the machine can call, and ours say at once
// what they want: where too many call, the oldest makes room, so nobody waits for one that
// is silent.
func (l *shmServer) run(ctx context.Context) {
	stop := context.AfterFunc(ctx, func() { _ = l.listener.Close() })
	defer stop()
	var borrowers []*shmClient // oldest first
	defer func() {
		for _, b := range borrowers {
			b.end()
		}
	}()
	for {
		c, err := l.listener.AcceptUnix()
		if err != nil {
			return
		}
		if len(borrowers) == maxBorrowers {
			borrowers[0].end()
			borrowers = borrowers[1:]
		}
		b := &shmClient{conn: c, served: make(chan struct{})}
		borrowers = append(borrowers, b)
		go func() {
			defer close(b.served)
			_ = l.lend(c) // who asked learns that there is nothing
			_ = c.Close()
		}()
	}
}

func (l *shmServer) lend(c *net.UnixConn) error {
	if err := c.SetDeadline(time.Now().Add(lendingLimit)); err != nil {
		return err
	}
	var ask [20]byte
	if _, err := io.ReadFull(c, ask[:]); err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	s, ok := l.shelves[binary.LittleEndian.Uint32(ask[16:])]
	if !ok {
		return ErrUnknownRegion
	}
	if subtle.ConstantTimeCompare(ask[:16], s.token[:]) != 1 {
		return ErrWrongKey
	}
	_, _, err := c.WriteMsgUnix([]byte{1}, unix.UnixRights(s.fd), nil)
	return err
}

// newBuffer creates a shared-memory buffer for a peer. The kernel's file seals leave this process's mapping as
// the only writable one.
func (l *shmServer) newBuffer(peer NodeID) (*shmBuffer, error) {
	fd, err := unix.MemfdCreate("distorch-shelf", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	if err != nil {
		return nil, fmt.Errorf("make shared memory: %w", err)
	}
	if err := unix.Ftruncate(fd, shmFileBytes); err != nil {
		return nil, errors.Join(fmt.Errorf("make shared memory of %d bytes: %w", shmFileBytes, err), unix.Close(fd))
	}
	data, err := unix.Mmap(fd, 0, shmFileBytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err == nil {
		_, err = unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, unix.F_SEAL_GROW|unix.F_SEAL_SHRINK|unix.F_SEAL_FUTURE_WRITE|unix.F_SEAL_SEAL)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("map shared memory: %w", err), unix.Close(fd))
	}
	s := newShmBuffer(data)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastID++
	s.id = l.lastID
	l.shelves[s.id] = lent{token: l.to(peer).token, fd: fd}
	s.remove = func() {
		l.mu.Lock()
		delete(l.shelves, s.id)
		l.mu.Unlock()
		_ = unix.Close(fd)
		_ = unix.Munmap(data)
	}
	return s, nil
}

// shareArea lets a peer map an area until the area is freed.
func (l *shmServer) shareArea(a *area, peer NodeID) uint32 {
	l.mu.Lock()
	defer l.mu.Unlock()
	v := view{a, peer}
	if id, ok := l.shown[v]; ok {
		return id
	}
	l.lastID++
	id := l.lastID
	l.shown[v], l.shelves[id] = id, lent{token: l.to(peer).token, fd: a.fd}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.gone = append(a.gone, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.shown, v)
		delete(l.shelves, id)
	})
	return id
}

// memoryBytes is all memory of the machine, with what it swaps to.
func memoryBytes() int64 {
	var all unix.Sysinfo_t
	if unix.Sysinfo(&all) != nil {
		return 0
	}
	return int64((all.Totalram + all.Totalswap) * uint64(all.Unit))
}

// mapFile maps a peer's shared-memory buffer or area, which must have at least so many bytes.
func (n shmPeer) mapFile(id uint32, least int64) (data []byte, give func(), err error) {
	c, err := net.DialUnix("unix", nil, abstract(n.socket))
	if err != nil {
		return nil, nil, fmt.Errorf("ask for shared memory: %w", err)
	}
	defer c.Close()
	if err := c.SetDeadline(time.Now().Add(lendingLimit)); err != nil {
		return nil, nil, err
	}
	if _, err := c.Write(binary.LittleEndian.AppendUint32(n.token[:len(n.token):len(n.token)], id)); err != nil {
		return nil, nil, fmt.Errorf("ask for shared memory: %w", err)
	}
	rights := make([]byte, unix.CmsgSpace(4))
	_, got, _, _, err := c.ReadMsgUnix(make([]byte, 1), rights)
	if err != nil {
		return nil, nil, fmt.Errorf("ask for shared memory: %w", err)
	}
	messages, err := unix.ParseSocketControlMessage(rights[:got])
	if err != nil || len(messages) != 1 {
		return nil, nil, fmt.Errorf("neighbour gave no shared memory: %w", errors.Join(err, ErrRefused))
	}
	fds, err := unix.ParseUnixRights(&messages[0])
	for _, fd := range fds {
		defer unix.Close(fd)
	}
	if err != nil || len(fds) != 1 {
		return nil, nil, fmt.Errorf("neighbour gave no shared memory: %w", errors.Join(err, ErrRefused))
	}
	// Without this seal the neighbour could cut the memory under who reads it.
	if seals, err := unix.FcntlInt(uintptr(fds[0]), unix.F_GET_SEALS, 0); err != nil || seals&unix.F_SEAL_SHRINK == 0 {
		return nil, nil, fmt.Errorf("neighbour's shared memory is not sealed: %w", errors.Join(err, ErrRefused))
	}
	// Whoever reads behind the end of a file ends with the process.
	var file unix.Stat_t
	if err := unix.Fstat(fds[0], &file); err != nil || file.Size < least || file.Size == 0 {
		return nil, nil, fmt.Errorf("neighbour's shared memory has %d bytes, not %d: %w", file.Size, least, errors.Join(err, ErrRefused))
	}
	// Nor may it take all addresses, or be of a pool that has nothing left when it is read.
	var on unix.Statfs_t
	if err := unix.Fstatfs(fds[0], &on); err != nil || on.Type != unix.TMPFS_MAGIC || file.Size > memoryBytes() {
		return nil, nil, fmt.Errorf("neighbour's shared memory of %d bytes is none that this machine has: %w", file.Size, errors.Join(err, ErrRefused))
	}
	return mapHuge(fds[0], int(file.Size), unix.PROT_READ)
}
