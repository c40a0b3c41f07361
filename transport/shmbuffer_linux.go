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
	// shmRequestTimeout limits one request for a shared-memory buffer.
	shmRequestTimeout = 2 * time.Second
	// maxShmClients limits the concurrent requests.
	maxShmClients = 64
)

// localShmDomain returns an id that is equal for processes that can share memory: those in one network namespace during one
// boot of a machine. It returns zero if that is unknown.
func localShmDomain() (id [16]byte) {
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
	secret   [32]byte // derives the peers' tokens
	listener *net.UnixListener

	mu      sync.Mutex
	lastID  uint32
	files   map[uint32]sharedFile // buffers, and areas that are passed by reference
	areaIDs map[sharedArea]uint32
}

// sharedArea identifies an area that is shared with one peer.
type sharedArea struct {
	area *area
	peer NodeID
}

type sharedFile struct {
	token [16]byte // of the peer that may have it
	fd    int
}

// accessFor returns the socket and the token with which a peer requests its buffers.
func (l *shmServer) accessFor(peer NodeID) shmPeer {
	mac := hmac.New(sha256.New, l.secret[:])
	mac.Write([]byte(peer))
	return shmPeer{socket: l.socket, token: [16]byte(mac.Sum(nil))}
}

func abstractAddress(socket [16]byte) *net.UnixAddr {
	return &net.UnixAddr{Net: "unix", Name: "@distorch-" + hex.EncodeToString(socket[:])}
}

func newShmServer() (*shmServer, error) {
	l := &shmServer{files: map[uint32]sharedFile{}, areaIDs: map[sharedArea]uint32{}}
	if _, err := rand.Read(l.socket[:]); err != nil {
		return nil, err
	}
	if _, err := rand.Read(l.secret[:]); err != nil {
		return nil, err
	}
	var err error
	l.listener, err = net.ListenUnix("unix", abstractAddress(l.socket))
	return l, err
}

// shmClient is a process that asks for a shared-memory buffer.
type shmClient struct {
	conn   *net.UnixConn
	served chan struct{} // closed at the end
}

func (b *shmClient) end() {
	_ = b.conn.Close() // fails only if it is already closed
	<-b.served
}

// run serves requests until ctx ends. Any local process can connect, but real peers send their request at once. At
// the limit the oldest connection is therefore closed, so that an idle client blocks no other.
func (l *shmServer) run(ctx context.Context) {
	stop := context.AfterFunc(ctx, func() { _ = l.listener.Close() })
	defer stop()
	var clients []*shmClient // oldest first
	defer func() {
		for _, b := range clients {
			b.end()
		}
	}()
	for {
		c, err := l.listener.AcceptUnix()
		if err != nil {
			return
		}
		if len(clients) == maxShmClients {
			clients[0].end()
			clients = clients[1:]
		}
		b := &shmClient{conn: c, served: make(chan struct{})}
		clients = append(clients, b)
		go func() {
			defer close(b.served)
			_ = l.sendFile(c) // the client sees the closed connection
			_ = c.Close()
		}()
	}
}

func (l *shmServer) sendFile(c *net.UnixConn) error {
	if err := c.SetDeadline(time.Now().Add(shmRequestTimeout)); err != nil {
		return err
	}
	var ask [20]byte
	if _, err := io.ReadFull(c, ask[:]); err != nil {
		return err
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	s, ok := l.files[binary.LittleEndian.Uint32(ask[16:])]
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
	l.files[s.id] = sharedFile{token: l.accessFor(peer).token, fd: fd}
	s.remove = func() {
		l.mu.Lock()
		delete(l.files, s.id)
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
	v := sharedArea{a, peer}
	if id, ok := l.areaIDs[v]; ok {
		return id
	}
	l.lastID++
	id := l.lastID
	l.areaIDs[v], l.files[id] = id, sharedFile{token: l.accessFor(peer).token, fd: a.fd}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.onFree = append(a.onFree, func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		delete(l.areaIDs, v)
		delete(l.files, id)
	})
	return id
}

// memoryBytes returns the machine's RAM plus swap.
func memoryBytes() int64 {
	var all unix.Sysinfo_t
	if unix.Sysinfo(&all) != nil {
		return 0
	}
	return int64((all.Totalram + all.Totalswap) * uint64(all.Unit))
}

// mapFile maps a peer's shared-memory buffer or area, which must have at least the given number of bytes.
func (n shmPeer) mapFile(id uint32, minBytes int64) (data []byte, unmap func(), err error) {
	c, err := net.DialUnix("unix", nil, abstractAddress(n.socket))
	if err != nil {
		return nil, nil, fmt.Errorf("ask for shared memory: %w", err)
	}
	defer c.Close()
	if err := c.SetDeadline(time.Now().Add(shmRequestTimeout)); err != nil {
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
	// Without this seal, the peer could truncate the file while it is being read.
	if seals, err := unix.FcntlInt(uintptr(fds[0]), unix.F_GET_SEALS, 0); err != nil || seals&unix.F_SEAL_SHRINK == 0 {
		return nil, nil, fmt.Errorf("neighbour's shared memory is not sealed: %w", errors.Join(err, ErrRefused))
	}
	// A read beyond the end of a mapped file kills the process.
	var file unix.Stat_t
	if err := unix.Fstat(fds[0], &file); err != nil || file.Size < minBytes || file.Size == 0 {
		return nil, nil, fmt.Errorf("neighbour's shared memory has %d bytes, not %d: %w", file.Size, minBytes, errors.Join(err, ErrRefused))
	}
	// The file must not exhaust the address space, or come from a pool that may have no pages left when it is read.
	var on unix.Statfs_t
	if err := unix.Fstatfs(fds[0], &on); err != nil || on.Type != unix.TMPFS_MAGIC || file.Size > memoryBytes() {
		return nil, nil, fmt.Errorf("neighbour's shared memory of %d bytes is none that this machine has: %w", file.Size, errors.Join(err, ErrRefused))
	}
	return mapHuge(fds[0], int(file.Size), unix.PROT_READ)
}
