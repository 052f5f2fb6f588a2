// etcd's clients for the workloads watch, idle and lock. watch_client.py describes the roles and the output.
package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"os"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
)

var (
	plan struct {
		Role                                                  string
		Addresses                                             []string
		Clients, Watchers, Prefixes, Keys, Puts, Rate, Events int
		Seconds                                               float64
		ValueBytes                                            int     `json:"value_bytes"`
		LockTTL                                               int     `json:"lock_ttl_s"`
		Drain                                                 float64 `json:"drain_s"`
	}
	ctx     = context.Background()
	clients []*clientv3.Client
	running sync.WaitGroup
	mutex   sync.Mutex
	rows    []int64
)

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func now() int64 { return time.Now().UnixNano() }

func prefix(number int) string { return fmt.Sprintf("watch/%03d/", number%plan.Prefixes) }

func record(first int, second, third int64) {
	mutex.Lock()
	rows = append(rows, int64(first), second, third)
	mutex.Unlock()
}

func recorded() int {
	mutex.Lock()
	defer mutex.Unlock()
	return len(rows) / 3
}

func start() int64 {
	started := now()
	fmt.Println(started)
	return started
}

func awaitEndOfInput() {
	_, err := io.ReadAll(os.Stdin)
	must(err)
}

func put() {
	started := start()
	for number := 0; number < plan.Puts; number++ {
		time.Sleep(time.Duration(started + int64(number)*1e9/int64(plan.Rate) - now()))
		running.Add(1)
		go func(number int) {
			defer running.Done()
			key, value := fmt.Sprintf("%s%010d", prefix(number), number%plan.Keys), make([]byte, plan.ValueBytes)
			binary.BigEndian.PutUint64(value, uint64(number))
			sent := now()
			_, err := clients[0].Put(ctx, key, string(value))
			must(err)
			record(number, sent, now())
		}(number)
	}
}

// watch records no resets: etcd's history is never compacted here.
func watch() {
	for watcher := 0; watcher < plan.Watchers; watcher++ {
		client := clients[watcher%len(clients)]
		responses := client.Watch(ctx, prefix(watcher), clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		if created := <-responses; !created.Created {
			log.Fatal("cannot create a watch: ", created.Err())
		}
		go func(watcher int) {
			for response := range responses {
				received := now()
				must(response.Err())
				for _, event := range response.Events {
					record(watcher, int64(binary.BigEndian.Uint64(event.Kv.Value)), received)
				}
			}
		}(watcher)
	}
	start()
	awaitEndOfInput()
	for deadline := now() + int64(plan.Drain*1e9); recorded() < plan.Events && now() < deadline; {
		time.Sleep(50 * time.Millisecond)
	}
}

func lock() {
	var sessions []*concurrency.Session
	for _, client := range clients {
		session, err := concurrency.NewSession(client, concurrency.WithTTL(plan.LockTTL))
		must(err)
		sessions = append(sessions, session)
	}
	end := start() + int64(plan.Seconds*1e9)
	for contender, session := range sessions {
		running.Add(1)
		go func(contender int, session *concurrency.Session) {
			defer running.Done()
			lock := concurrency.NewMutex(session, "lock")
			for requested := now(); requested < end; requested = now() {
				must(lock.Lock(ctx))
				record(contender, requested, now())
				must(lock.Unlock(ctx))
			}
			must(session.Close())
		}(contender, session)
	}
}

func main() {
	log.SetFlags(0)
	must(json.Unmarshal([]byte(os.Args[1]), &plan))
	for len(clients) < plan.Clients {
		client, err := clientv3.New(clientv3.Config{Endpoints: plan.Addresses})
		must(err)
		_, err = client.Get(ctx, "connect")
		must(err)
		clients = append(clients, client)
	}
	map[string]func(){"put": put, "watch": watch, "lock": lock}[plan.Role]()
	running.Wait()
	awaitEndOfInput()
	mutex.Lock()
	must(binary.Write(os.Stdout, binary.LittleEndian, rows))
}
