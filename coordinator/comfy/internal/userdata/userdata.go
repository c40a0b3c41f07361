// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package userdata serves ComfyUI's settings and saved workflows from a folder. With a shared blob
// store, the folder is a cache of that store. Each file is verified when it is read.
//
// Only coordinator/comfy imports it.
package userdata

import (
	"context"
	"log/slog"
	"net/http"
	"net/url"
	"sync"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

// Config has a Store's storage, and the rules for requests that it shares with the other routes.
type Config struct {
	Dir          string
	Blobs        blobstore.Store // may be nil
	MaxBodyBytes int64
	Log          *slog.Logger
	// Notify adds a line to the log that ComfyUI's page shows.
	Notify func(format string, args ...any)
	// Query parses a request's query.
	Query func(*http.Request) url.Values
	// ReadBody and ReadObject have answered the request if they return false.
	ReadBody   func(http.ResponseWriter, *http.Request) ([]byte, bool)
	ReadObject func(http.ResponseWriter, *http.Request) (*jsonvalue.Object, bool)
	// Fail answers with status 500.
	Fail func(http.ResponseWriter, *http.Request, error)
	// RefuseForStorage answers an error of the blob store, and returns false for any other error.
	RefuseForStorage func(http.ResponseWriter, error) bool
}

// Store holds the data of ComfyUI's one user.
type Store struct {
	cfg        Config
	mirror     mirror
	settingsMu sync.Mutex // orders changes of the settings file
}

// Open opens the folder, and downloads the changes of other dispatchers.
func Open(ctx context.Context, cfg Config) (*Store, error) {
	m, err := openMirror(ctx, cfg)
	if err != nil {
		return nil, err
	}
	return &Store{cfg: cfg, mirror: m}, nil
}

// Close closes the folder.
func (s *Store) Close() error { return s.mirror.root.Close() }

// Routes returns the handlers by their patterns for http.ServeMux.
func (s *Store) Routes() map[string]http.HandlerFunc {
	return map[string]http.HandlerFunc{
		"GET /users": s.users, "POST /users": s.addUser,
		"GET /settings": s.allSettings, "POST /settings": s.mergeSettings,
		"GET /settings/{id}": s.oneSetting, "POST /settings/{id}": s.setSetting,
		"GET /userdata": s.listUserData, "GET /v2/userdata": s.walkUserData,
		"GET /userdata/{file}": s.readUserData, "POST /userdata/{file}": s.writeUserData,
		"DELETE /userdata/{file}": s.deleteUserData, "POST /userdata/{file}/move/{dest}": s.moveUserData,
	}
}
