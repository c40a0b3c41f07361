// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/iotest"
	"time"

	"github.com/minio/minio-go/v7"
)

func TestFullDiskLeavesNothing(t *testing.T) {
	dir := t.TempDir()
	s := openTestFolder(t, dir)
	err := s.Put(t.Context(), "files/input/a", io.MultiReader(strings.NewReader("a"), iotest.ErrReader(syscall.ENOSPC)), -1)
	requireError(t, err, ErrFull, dir)
	if left, _ := os.ReadDir(filepath.Join(dir, "files")); len(left) != 0 {
		t.Errorf("%v is left", left)
	}
}

func TestListRemovesPartialFilesOfACrash(t *testing.T) {
	dir := t.TempDir()
	for _, name := range []string{"crashed" + partialSuffix, "current" + partialSuffix} {
		if err := os.WriteFile(filepath.Join(dir, name), nil, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Chtimes(filepath.Join(dir, "crashed"+partialSuffix), time.Time{}, time.Unix(1, 0)); err != nil {
		t.Fatal(err)
	}
	keys := listKeys(t, openTestFolder(t, dir), "")
	if left, _ := os.ReadDir(dir); keys != nil || len(left) != 1 || !strings.HasPrefix(left[0].Name(), "current") {
		t.Errorf("listed %q, left %v", keys, left)
	}
}

func openMockS3(t *testing.T, timeout time.Duration, handler http.HandlerFunc) Store {
	t.Helper()
	t.Setenv("AWS_ACCESS_KEY_ID", "the-access-key")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "the-secret-key")
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	s, err := OpenS3(S3Config{Endpoint: server.URL, Bucket: "studio", Region: "here", Timeout: timeout})
	if err != nil {
		t.Fatal(err)
	}
	unit := minio.DefaultRetryUnit
	t.Cleanup(func() { minio.DefaultRetryUnit = unit })
	minio.DefaultRetryUnit, s.(*bucket).retryDelay = 0, 0
	return s
}

func TestS3ErrorsNameTheSetting(t *testing.T) {
	for _, c := range []struct {
		status     int
		code, text string
		want       error
	}{
		{http.StatusInsufficientStorage, "XMinioStorageFull", "comfy.storage", ErrFull},
		{http.StatusForbidden, "QuotaExceeded", "comfy.s3.bucket", ErrFull},
		{http.StatusForbidden, "InvalidAccessKeyId", "comfy.s3.access_key_file", ErrUnreachable},
		{http.StatusNotFound, "NoSuchBucket", "comfy.s3.bucket", ErrUnreachable},
	} {
		s := openMockS3(t, time.Minute, func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(c.status)
			fmt.Fprintf(w, "<Error><Code>%s</Code><Message>the-access-key</Message></Error>", c.code)
		})
		err := PutBytes(t.Context(), s, "a", []byte("x"))
		requireError(t, err, c.want, c.text)
		if text := fmt.Sprint(err); strings.Contains(text, "-key") || !strings.Contains(text, "s3://studio/") {
			t.Errorf("the error must name the bucket and no credential: %s", text)
		}
	}
}

func TestS3CallsTimeOut(t *testing.T) {
	s := openMockS3(t, 50*time.Millisecond, func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/studio/half" {
			w.Header().Set("Content-Length", "2")
			w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
			io.WriteString(w, "x")
			w.(http.Flusher).Flush()
		}
		io.Copy(io.Discard, r.Body)
		<-r.Context().Done()
	})
	_, getErr := s.Get(t.Context(), "a")
	_, readErr := GetBytes(t.Context(), s, "half")
	for _, err := range []error{getErr, readErr, PutBytes(t.Context(), s, "a", []byte("x")), s.Delete(t.Context(), "a"), s.List(t.Context(), "", nil)} {
		requireError(t, err, ErrUnreachable, "comfy.s3.endpoint")
	}
}

func TestCreateWithoutConditionalWrites(t *testing.T) {
	stored := make(chan string, 1)
	s := openMockS3(t, time.Minute, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get("If-None-Match") != "" {
			w.WriteHeader(http.StatusNotImplemented)
			return
		}
		body, _ := io.ReadAll(r.Body)
		stored <- string(body)
	})
	if err := Create(t.Context(), s, "a", strings.NewReader("x"), 1); err != nil || <-stored != "x" {
		t.Errorf("the content was not sent again: %v", err)
	}
}

func TestCredentials(t *testing.T) {
	t.Setenv("AWS_ACCESS_KEY_ID", "")
	file := filepath.Join(t.TempDir(), "key")
	if err := os.WriteFile(file, []byte("\xef\xbb\xbfhunter2\r\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if key, err := readKey(file, "", ""); key != "hunter2" {
		t.Errorf("a file from Notepad gave %q (%v)", key, err)
	}
	for want, cfg := range map[string]S3Config{
		"AWS_ACCESS_KEY_ID":        {Endpoint: "http://127.0.0.1:1"},
		"comfy.s3.secret_key_file": {Endpoint: "http://127.0.0.1:1", AccessKeyFile: file, SecretKeyFile: "hunter2"},
		"comfy.s3.endpoint":        {Endpoint: "http://me:hunter2@127.0.0.1:1"},
	} {
		if _, err := OpenS3(cfg); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hunter2") {
			t.Errorf("got %v, want an error that names %s and no secret", err, want)
		}
	}
}
