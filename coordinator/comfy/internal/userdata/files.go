// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package userdata

import (
	"context"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io/fs"
	"mime"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
	"github.com/distorch/distorch/coordinator/comfy/internal/python"
	"github.com/distorch/distorch/coordinator/comfy/internal/reply"
)

// userPath is a path below the user's folder, without a leading slash; "." is the
// folder itself. os.Root keeps what is done with it inside.
func userPath(p string) (string, bool) {
	p = strings.ReplaceAll(p, `\`, "/")
	clean := path.Clean(p)
	isAbsolute := strings.HasPrefix(p, "/") || len(p) > 1 && p[1] == ':'
	if isAbsolute || strings.ContainsRune(p, 0) || clean == ".." || strings.HasPrefix(clean, "../") {
		return "", false
	}
	return clean, true
}

// fileInfo describes a file; name is as it is to be shown.
func fileInfo(name string, info fs.FileInfo) *jsonvalue.Object {
	at := info.ModTime().UnixMilli()
	return jsonvalue.Fields("path", name, "size", info.Size(), "modified", at, "created", at)
}

// listUserData is GET /userdata?dir=.
func (s *Store) listUserData(w http.ResponseWriter, r *http.Request) {
	q := s.cfg.Query(r)
	if q.Get("dir") == "" {
		reply.Plain(w, http.StatusBadRequest, "Directory not provided")
		return
	}
	dir, ok := userPath(q.Get("dir"))
	if !ok {
		reply.Plain(w, http.StatusForbidden, "Invalid directory")
		return
	}
	if _, err := s.mirror.root.Stat(dir); err != nil {
		reply.Plain(w, http.StatusNotFound, "Directory not found")
		return
	}
	on := func(name string) bool { return strings.EqualFold(q.Get(name), "true") }
	items := []jsontext.Value{}
	err := s.mirror.walk(dir, func(at string, d fs.DirEntry) error {
		switch {
		case strings.HasPrefix(d.Name(), "."):
			if d.IsDir() {
				return fs.SkipDir
			}
			return nil
		case d.IsDir() && !on("recurse"):
			return fs.SkipDir
		case !d.Type().IsRegular():
			return nil
		}
		name := strings.TrimPrefix(at, dir+"/")
		if dir == "." {
			name = at
		}
		switch {
		case on("full_info"):
			info, err := d.Info()
			if err != nil {
				return nil //nolint:nilerr // deleted meanwhile
			}
			items = append(items, fileInfo(name, info).JSON())
		case on("split"):
			items = append(items, jsonvalue.Encode(append([]string{name}, strings.Split(name, "/")...)))
		default:
			items = append(items, jsonvalue.Text(name))
		}
		return nil
	})
	if err != nil {
		s.cfg.Fail(w, r, err)
		return
	}
	reply.JSON(w, http.StatusOK, jsonvalue.Array(items...))
}

// walkUserData is GET /v2/userdata?path=.
func (s *Store) walkUserData(w http.ResponseWriter, r *http.Request) {
	dir, ok := userPath(s.cfg.Query(r).Get("path"))
	if !ok {
		reply.Plain(w, http.StatusBadRequest, "Invalid path requested")
		return
	}
	switch info, err := s.mirror.root.Stat(dir); {
	case err != nil:
		reply.Plain(w, http.StatusNotFound, "Requested path not found")
		return
	case !info.IsDir():
		reply.Plain(w, http.StatusBadRequest, "Requested path is not a directory")
		return
	}
	type item struct {
		dir  bool
		name string
		o    *jsonvalue.Object
	}
	var items []item
	err := s.mirror.walk(dir, func(at string, d fs.DirEntry) error {
		o := jsonvalue.Fields("name", d.Name(), "path", at, "type", "directory")
		if !d.IsDir() {
			o.Set("type", jsonvalue.Text("file"))
			if info, err := d.Info(); err == nil {
				o.Set("size", jsonvalue.Encode(info.Size()))
				o.Set("modified", python.Encode(float64(info.ModTime().UnixMicro())/1e6))
			}
		}
		items = append(items, item{d.IsDir(), strings.ToLower(d.Name()), o})
		return nil
	})
	if err != nil {
		s.cfg.Fail(w, r, err)
		return
	}
	slices.SortStableFunc(items, func(a, b item) int {
		if a.dir != b.dir {
			if a.dir {
				return -1
			}
			return 1
		}
		return strings.Compare(a.name, b.name)
	})
	values := make([]jsontext.Value, len(items))
	for i := range items {
		values[i] = items[i].o.JSON()
	}
	reply.JSON(w, http.StatusOK, jsonvalue.Array(values...))
}

// userFile is the path that a route names; it has answered when ok is false.
func userFile(w http.ResponseWriter, r *http.Request, name string) (at string, ok bool) {
	at, ok = userPath(r.PathValue(name))
	if !ok || at == "." {
		reply.Empty(w, http.StatusForbidden)
		return "", false
	}
	return at, true
}

// readUserData is GET /userdata/{file}.
func (s *Store) readUserData(w http.ResponseWriter, r *http.Request) {
	at, ok := userFile(w, r, "file")
	if !ok {
		return
	}
	info, err := s.mirror.root.Stat(at)
	if errors.Is(err, fs.ErrNotExist) && at == userCSS {
		setFileHeaders(w.Header(), at, "text/css")
		w.WriteHeader(http.StatusOK)
		return
	}
	if err != nil || info.IsDir() {
		reply.Empty(w, http.StatusNotFound)
		return
	}
	f, err := s.mirror.read(r.Context(), at)
	if err != nil {
		s.refuseUnreadable(w, at, err)
		return
	}
	defer f.Close()
	kind := mime.TypeByExtension(path.Ext(at))
	switch base, _, _ := strings.Cut(kind, ";"); {
	case base == "application/json", base == "text/css":
		kind = base
	case !strings.HasPrefix(base, "image/") || base == "image/svg+xml": // nothing that a browser would run
		kind = "application/octet-stream"
	}
	setFileHeaders(w.Header(), at, kind)
	http.ServeContent(w, r, "", info.ModTime(), f)
}

// userCSS is the user's style sheet, which the page loads even if there is none.
const userCSS = "user.css"

// setFileHeaders makes a browser download a file of user data, unless it is the style sheet.
func setFileHeaders(h http.Header, at, contentType string) {
	h.Set("Content-Type", contentType)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Content-Disposition", "attachment")
	if at == userCSS {
		h.Set("Content-Disposition", "inline")
		h.Set("Cache-Control", "no-cache")
	}
}

// refuseUnreadable answers a request that needs a file that cannot be read.
func (s *Store) refuseUnreadable(w http.ResponseWriter, at string, err error) {
	switch {
	case errors.Is(err, fs.ErrNotExist):
		reply.Empty(w, http.StatusNotFound)
	case !s.cfg.RefuseForStorage(w, err):
		s.cfg.Log.Warn("cannot read user data", "file", at, "error", err)
		reply.Plain(w, http.StatusInternalServerError, fmt.Sprintf("cannot read %s: %v. Restore it from a backup, or delete it with DELETE /userdata/%s", at, err, url.PathEscape(at)))
	}
}

// writeUserData is POST /userdata/{file}.
func (s *Store) writeUserData(w http.ResponseWriter, r *http.Request) {
	at, ok := userFile(w, r, "file")
	if !ok {
		return
	}
	q := s.cfg.Query(r)
	if _, err := s.mirror.root.Stat(at); err == nil && q.Get("overwrite") == "false" {
		reply.Plain(w, http.StatusConflict, "File already exists")
		return
	}
	b, ok := s.cfg.ReadBody(w, r)
	if !ok {
		return
	}
	if err := s.writeFile(r.Context(), at, b); err != nil {
		if s.cfg.RefuseForStorage(w, err) {
			return
		}
		s.cfg.Log.Warn("cannot write user data", "file", at, "err", err)
		reply.Plain(w, http.StatusBadRequest, "cannot write "+at+": "+err.Error())
		return
	}
	s.answerUserFile(w, r, at)
}

// MaxBytes bounds what all files of the user come to.
const MaxBytes = 1 << 30

// writeFile replaces a file whole.
func (s *Store) writeFile(ctx context.Context, at string, b []byte) error {
	size, err := s.userBytes()
	if err != nil {
		return err
	}
	if size+int64(len(b)) > MaxBytes {
		return fmt.Errorf("user data has %d bytes; the limit is %d, so delete some", size, MaxBytes)
	}
	return s.mirror.write(ctx, at, b)
}

// userBytes returns the size of all readable files of the user.
func (s *Store) userBytes() (n int64, err error) {
	err = s.mirror.walk(".", func(_ string, d fs.DirEntry) error {
		if info, err := d.Info(); err == nil && !d.IsDir() {
			n += info.Size()
		}
		return nil
	})
	return n, err
}

// answerUserFile says where a file is, or all of it with full_info.
func (s *Store) answerUserFile(w http.ResponseWriter, r *http.Request, at string) {
	if !strings.EqualFold(s.cfg.Query(r).Get("full_info"), "true") {
		reply.JSON(w, http.StatusOK, jsonvalue.Text(at))
		return
	}
	info, err := s.mirror.root.Stat(at)
	if err != nil {
		s.cfg.Fail(w, r, err)
		return
	}
	reply.JSON(w, http.StatusOK, fileInfo(at, info).JSON())
}

// deleteUserData is DELETE /userdata/{file}.
func (s *Store) deleteUserData(w http.ResponseWriter, r *http.Request) {
	at, ok := userFile(w, r, "file")
	if !ok {
		return
	}
	if _, err := s.mirror.root.Stat(at); err == nil {
		if err := s.mirror.deleteBlob(r.Context(), at); err != nil {
			s.cfg.Fail(w, r, err)
			return
		}
	}
	if err := s.mirror.remove(r.Context(), at); err != nil {
		reply.Empty(w, http.StatusNotFound)
		return
	}
	reply.Empty(w, http.StatusNoContent)
}

// moveUserData is POST /userdata/{file}/move/{dest}.
func (s *Store) moveUserData(w http.ResponseWriter, r *http.Request) {
	from, ok := userFile(w, r, "file")
	if !ok {
		return
	}
	to, ok := userFile(w, r, "dest")
	if !ok {
		return
	}
	if _, err := s.mirror.root.Stat(from); err != nil {
		reply.Empty(w, http.StatusNotFound)
		return
	}
	if _, err := s.mirror.root.Stat(to); err == nil && s.cfg.Query(r).Get("overwrite") == "false" {
		reply.Plain(w, http.StatusConflict, "File already exists")
		return
	}
	if err := s.mirror.move(r.Context(), from, to); err != nil {
		s.cfg.Fail(w, r, err)
		return
	}
	s.answerUserFile(w, r, to)
}

// users is GET /users; there is one user.
func (s *Store) users(w http.ResponseWriter, _ *http.Request) {
	reply.JSON(w, http.StatusOK, jsonvalue.Fields("storage", "server", "migrated", true).JSON())
}

// addUser is POST /users, which means something to servers of several users alone.
func (s *Store) addUser(w http.ResponseWriter, _ *http.Request) {
	reply.JSON(w, http.StatusBadRequest, jsonvalue.Fields("error", "this server has one user").JSON())
}
