// Calls a server with etcd's Go client. Prints one result per line, without values that differ between runs.
//
// Usage: client ENDPOINT SECONDS [CERTIFICATE]. It keeps a connection idle for SECONDS.
// install-peers.sh builds it with the client of each release. For 3.4 it exchanges the import paths.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
)

// Keys and Page make a list of several pages.
const (
	Keys = 120
	Page = 50
)

func must[T any](value T, err error) T {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	return value
}

// connections counts the opened connections.
type connections struct{ opened atomic.Int32 }

func (c *connections) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (c *connections) HandleRPC(context.Context, stats.RPCStats)                         {}
func (c *connections) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (c *connections) HandleConn(_ context.Context, event stats.ConnStats) {
	if _, isBegin := event.(*stats.ConnBegin); isBegin {
		c.opened.Add(1)
	}
}

func connect(counter *connections) *clientv3.Client {
	config := clientv3.Config{
		Endpoints:            []string{os.Args[1]},
		DialTimeout:          10 * time.Second,
		DialKeepAliveTime:    10 * time.Second,
		DialKeepAliveTimeout: 5 * time.Second,
		DialOptions:          []grpc.DialOption{grpc.WithStatsHandler(counter)},
	}
	if len(os.Args) > 3 {
		pool := x509.NewCertPool()
		pool.AppendCertsFromPEM(must(os.ReadFile(os.Args[3])))
		config.TLS = &tls.Config{RootCAs: pool}
	}
	return must(clientv3.New(config))
}

func main() {
	began, pause := time.Now(), time.Duration(must(strconv.Atoi(os.Args[2])))*time.Second
	ctx, cancel := context.WithTimeout(context.Background(), pause+time.Minute)
	defer cancel()
	counter := new(connections)
	client, idle := connect(new(connections)), connect(counter)
	prefix := fmt.Sprintf("go-%d/", os.Getpid())
	quiet := idle.Watch(ctx, prefix+"quiet", clientv3.WithCreatedNotify())
	<-quiet

	must(client.Put(ctx, prefix+"a", "1"))
	must(client.Put(ctx, prefix+"a", "2"))
	kv := must(client.Get(ctx, prefix+"a")).Kvs[0]
	fmt.Printf("get: %s in version %d\n", kv.Value, kv.Version)

	for n := range Keys {
		must(client.Put(ctx, fmt.Sprintf("%slist/%03d", prefix, n), strings.Repeat("x", 1000)))
	}
	key, end, pages, found, revision := prefix+"list/", clientv3.GetPrefixRangeEnd(prefix+"list/"), 0, 0, int64(0)
	for more := true; more; pages++ {
		page := must(client.Get(ctx, key, clientv3.WithRange(end), clientv3.WithLimit(Page), clientv3.WithRev(revision)))
		found, more, revision = found+len(page.Kvs), page.More, page.Header.Revision
		key = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
	fmt.Printf("list: %d keys in %d pages\n", found, pages)

	var outcomes []bool
	for range 2 {
		isNew := clientv3.Compare(clientv3.Version(prefix+"txn"), "=", 0)
		put, get := clientv3.OpPut(prefix+"txn", "1"), clientv3.OpGet(prefix+"txn")
		outcomes = append(outcomes, must(client.Txn(ctx).If(isNew).Then(put).Else(get).Commit()).Succeeded)
	}
	fmt.Printf("txn: %t, %t\n", outcomes[0], outcomes[1])

	lease := must(client.Grant(ctx, 6)).ID
	must(client.Put(ctx, prefix+"leased", "1", clientv3.WithLease(lease)))
	renewals := must(client.KeepAlive(ctx, lease))
	for range 3 {
		if renewal := <-renewals; renewal == nil || renewal.TTL != 6 {
			fmt.Printf("lease: not renewed: %v\n", renewal)
		}
	}
	kept := must(client.Get(ctx, prefix+"leased")).Count
	must(client.Revoke(ctx, lease))
	fmt.Printf("lease: %d key, then %d\n", kept, must(client.Get(ctx, prefix+"leased")).Count)

	events := client.Watch(ctx, prefix+"watch", clientv3.WithCreatedNotify())
	<-events
	must(client.Put(ctx, prefix+"watch", "1"))
	must(client.Put(ctx, prefix+"watch", "2"))
	must(client.Delete(ctx, prefix+"watch"))
	var seen []string
	for len(seen) < 3 {
		response := <-events
		must(0, response.Err())
		for _, event := range response.Events {
			seen = append(seen, strings.TrimSpace(event.Type.String()+" "+string(event.Kv.Value)))
		}
	}
	fmt.Printf("watch: %s\n", strings.Join(seen, ", "))

	first, second := must(concurrency.NewSession(client)), must(concurrency.NewSession(idle))
	held, wanted := concurrency.NewMutex(first, prefix+"lock"), concurrency.NewMutex(second, prefix+"lock")
	must(0, held.Lock(ctx))
	short, stop := context.WithTimeout(ctx, 300*time.Millisecond)
	refused := wanted.Lock(short) != nil
	stop()
	must(0, held.Unlock(ctx))
	must(0, wanted.Lock(ctx))
	fmt.Printf("lock: the second client waits: %t\n", refused)
	must(0, second.Close())

	time.Sleep(pause - time.Since(began))
	must(client.Put(ctx, prefix+"quiet", "1"))
	fmt.Printf("idle: %s\n", (<-quiet).Events[0].Kv.Value)
	if opened := counter.opened.Load(); opened != 1 {
		fmt.Printf("the idle client opened %d connections\n", opened)
	}
}
