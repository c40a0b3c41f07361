// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	// guestProtocol is the value of the header Upgrade that opens a stream to a guest child.
	guestProtocol = "distorch-child/1"
	// guestStallTimeout ends a stream when its client or its child takes nothing of the bytes that wait for it.
	guestStallTimeout = 2 * time.Minute
	guestBufferBytes  = 256 << 10
)

func (s *Server) guestRoutes() []route {
	return []route{
		{method: "GET", pattern: "/v1/nodes/{name}/child", scope: coordinator.ScopeRun, serve: s.openGuest},
		{method: "POST", pattern: "/v1/nodes/{name}/files", scope: coordinator.ScopeDeploy, serve: s.provideFiles},
		{method: "POST", pattern: "/v1/nodes/{name}/offered-files", scope: coordinator.ScopeRun, serve: s.listOfferedFiles},
		{method: "PUT", pattern: "/v1/client/children", scope: coordinator.ScopeRun, serve: s.reportChildren},
	}
}

// guestControl is the part of Control that serves jobs.
type guestControl interface {
	OpenGuest(ctx context.Context, node, device string) (io.ReadWriter, error)
	ProvideFiles(ctx context.Context, node string, files []*pb.LocalFile) (coordinator.Provision, error)
}

// provideFiles responds with the state of a client's files on a node, and starts the missing copies.
func (s *Server) provideFiles(w http.ResponseWriter, r *http.Request, _ Client) error {
	var b struct {
		Files []struct {
			Path     string `json:"path"`
			RealPath string `json:"real_path"`
		} `json:"files"`
	}
	if err := s.readJSON(w, r, "the request for files", &b); err != nil {
		return err
	}
	var files []*pb.LocalFile
	for _, f := range b.Files {
		files = append(files, &pb.LocalFile{Path: f.Path, RealPath: f.RealPath})
	}
	provision, err := s.cfg.Control.ProvideFiles(r.Context(), r.PathValue("name"), files)
	if err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, provision)
	return nil
}

// offerLister is the part of Control that lists the files which a node's guest children may load.
type offerLister interface {
	ListOfferedFiles(ctx context.Context, node string, names []string) ([]*pb.OfferedFile, error)
}

// listOfferedFiles responds with the files in a node's model folders.
func (s *Server) listOfferedFiles(w http.ResponseWriter, r *http.Request, _ Client) error {
	var b struct {
		Names []string `json:"names"`
	}
	if err := s.readJSON(w, r, "the names of files", &b); err != nil {
		return err
	}
	offered, err := s.cfg.Control.ListOfferedFiles(r.Context(), r.PathValue("name"), b.Names)
	if err != nil {
		return err
	}
	type file struct {
		Folder string `json:"folder"`
		Name   string `json:"name"`
		ID     string `json:"id,omitempty"`
	}
	files := make([]file, len(offered))
	for i, f := range offered {
		files[i] = file{f.GetFolder(), f.GetName(), f.GetId()}
	}
	writeJSON(w, http.StatusOK, map[string]any{"files": files})
	return nil
}

// childRegistry is the part of Control that tells agents about a client's own children.
type childRegistry interface {
	ReportChildren(ctx context.Context, isWorking map[string]bool, isLoading bool) error
}

// reportChildren passes the children on the client's machine to its agents.
func (s *Server) reportChildren(w http.ResponseWriter, r *http.Request, _ Client) error {
	var b struct {
		Children []struct {
			UUID      string `json:"gpu_uuid"`
			IsWorking bool   `json:"working"`
		} `json:"children"`
		IsLoading bool `json:"loading"`
	}
	if err := s.readJSON(w, r, "the client's children", &b); err != nil {
		return err
	}
	isWorking := map[string]bool{}
	for _, child := range b.Children {
		isWorking[child.UUID] = isWorking[child.UUID] || child.IsWorking
	}
	if err := s.cfg.Control.ReportChildren(r.Context(), isWorking, b.IsLoading); err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, struct{}{})
	return nil
}

// openGuest turns the request's connection into the stream of a new guest child.
func (s *Server) openGuest(w http.ResponseWriter, r *http.Request, _ Client) error {
	device := r.URL.Query().Get("device")
	if device == "" || !strings.EqualFold(r.Header.Get("Upgrade"), guestProtocol) {
		return fail(CodeBadRequest, "the request needs the parameter device and the header Upgrade: %s; "+
			"a proxy must pass that header on", guestProtocol)
	}
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	child, err := s.cfg.Control.OpenGuest(ctx, r.PathValue("name"), device)
	if err != nil {
		return err
	}
	conn, buffered, err := http.NewResponseController(w).Hijack()
	if err != nil {
		return err
	}
	var workers sync.WaitGroup
	defer workers.Wait()
	defer cancel()
	workers.Go(func() {
		for backoff.Sleep(ctx, tokenCheckInterval) {
			if _, err := s.authenticate(r, coordinator.ScopeRun); err != nil {
				cancel()
			}
		}
		abortConnection(conn)
	})
	workers.Go(func() {
		defer cancel()
		copyUnlessStalled(child, buffered, cancel)
		// Closing a socket with unread bytes resets it, and the client could then lose the last frame.
		_, _ = io.Copy(io.Discard, buffered)
	})
	response := "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: " + guestProtocol + "\r\n\r\n"
	copyUnlessStalled(conn, io.MultiReader(strings.NewReader(response), child), cancel)
	closeWrite(conn)
	backoff.Sleep(ctx, s.limits.Stall) // The client closes its side when it has read all.
	return nil
}

// copyUnlessStalled copies until either side fails or ends. It calls onStall, which must interrupt the write, when a
// write takes guestStallTimeout.
func copyUnlessStalled(dst io.Writer, src io.Reader, onStall func()) {
	buffer := make([]byte, guestBufferBytes)
	for {
		n, err := src.Read(buffer)
		if n > 0 {
			stall := time.AfterFunc(guestStallTimeout, onStall)
			_, writeErr := dst.Write(buffer[:n])
			stall.Stop()
			if writeErr != nil {
				return
			}
		}
		if err != nil {
			return
		}
	}
}

func closeWrite(conn net.Conn) {
	if half, ok := conn.(interface{ CloseWrite() error }); ok {
		_ = half.CloseWrite() // The connection is closed later in any case.
	}
}
