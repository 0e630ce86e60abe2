import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.KeyValue;
import io.etcd.jetcd.Lease;
import io.etcd.jetcd.Lock;
import io.etcd.jetcd.kv.GetResponse;
import io.etcd.jetcd.kv.TxnResponse;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.lock.LockResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.CloseableClient;
import io.etcd.jetcd.support.Observers;
import io.etcd.jetcd.watch.WatchEvent;
import java.io.File;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * What jetcd makes of a server, one line a fact, without anything that depends on the run.
 *
 * <p>Usage: java Jetcd ENDPOINT SECONDS [CERTIFICATE]. It keeps a connection idle for so many seconds.
 */
public final class Jetcd {
  /** Keys of the list, and of each of its pages. */
  private static final int KEYS = 120;

  private static final int PAGE = 50;
  private static final String PREFIX = "java-" + ProcessHandle.current().pid() + "/";

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, StandardCharsets.UTF_8);
  }

  private static ByteSequence key(String name) {
    return bytes(PREFIX + name);
  }

  private static <T> T get(CompletableFuture<T> future) throws Exception {
    return future.get(30, TimeUnit.SECONDS);
  }

  private static Client connect(String[] arguments) throws Exception {
    ClientBuilder builder = Client.builder().endpoints(arguments[0]);
    builder.keepaliveTime(Duration.ofSeconds(10)).keepaliveTimeout(Duration.ofSeconds(5));
    if (arguments.length > 2) {
      builder.sslContext(ssl -> ssl.trustManager(new File(arguments[2])));
    }
    return builder.build();
  }

  /** Watches one key, and returns when the watch is created. */
  private static BlockingQueue<String> watch(Client client, String name) throws Exception {
    BlockingQueue<String> events = new LinkedBlockingQueue<>();
    CountDownLatch created = new CountDownLatch(1);
    WatchOption option = WatchOption.builder().withCreateNotify(true).build();
    client.getWatchClient().watch(key(name), option, response -> {
      created.countDown();
      for (WatchEvent event : response.getEvents()) {
        events.add((event.getEventType() + " " + event.getKeyValue().getValue()).trim());
      }
    });
    if (!created.await(30, TimeUnit.SECONDS)) {
      throw new TimeoutException("no watch was created");
    }
    return events;
  }

  private static String next(BlockingQueue<String> events) throws Exception {
    return String.valueOf(events.poll(30, TimeUnit.SECONDS));
  }

  static void main(String[] arguments) throws Exception {
    long began = System.nanoTime();
    Client client = connect(arguments);
    KV kv = client.getKVClient();
    Lease leases = client.getLeaseClient();
    BlockingQueue<String> quiet = watch(connect(arguments), "quiet");

    get(kv.put(key("a"), bytes("1")));
    get(kv.put(key("a"), bytes("2")));
    KeyValue found = get(kv.get(key("a"))).getKvs().getFirst();
    IO.println("get: " + found.getValue() + " in version " + found.getVersion());

    for (int n = 0; n < KEYS; n++) {
      get(kv.put(key(String.format("list/%03d", n)), bytes("x".repeat(1000))));
    }
    GetOption.Builder page = GetOption.builder().withRange(key("list0")).withLimit(PAGE);
    ByteSequence from = key("list/");
    int keys = 0;
    int pages = 0;
    for (boolean more = true; more; pages++) {
      GetResponse response = get(kv.get(from, page.build()));
      more = response.isMore();
      keys += response.getKvs().size();
      from = response.getKvs().getLast().getKey().concat(bytes("\0"));
      page.withRevision(response.getHeader().getRevision());
    }
    IO.println("list: " + keys + " keys in " + pages + " pages");

    List<String> outcomes = new ArrayList<>();
    for (int n = 0; n < 2; n++) {
      Cmp isNew = new Cmp(key("txn"), Cmp.Op.EQUAL, CmpTarget.version(0));
      Op put = Op.put(key("txn"), bytes("1"), PutOption.DEFAULT);
      Op read = Op.get(key("txn"), GetOption.DEFAULT);
      TxnResponse response = get(kv.txn().If(isNew).Then(put).Else(read).commit());
      outcomes.add(String.valueOf(response.isSucceeded()));
    }
    IO.println("txn: " + String.join(", ", outcomes));

    long lease = get(leases.grant(6)).getID();
    get(kv.put(key("leased"), bytes("1"), PutOption.builder().withLeaseId(lease).build()));
    CountDownLatch renewals = new CountDownLatch(3);
    CloseableClient renewing =
        leases.keepAlive(lease, Observers.observer((LeaseKeepAliveResponse _) -> renewals.countDown()));
    if (!renewals.await(30, TimeUnit.SECONDS)) {
      throw new TimeoutException("the lease is not renewed");
    }
    renewing.close();
    long kept = get(kv.get(key("leased"))).getCount();
    get(leases.revoke(lease));
    IO.println("lease: " + kept + " key, then " + get(kv.get(key("leased"))).getCount());

    BlockingQueue<String> events = watch(client, "watch");
    get(kv.put(key("watch"), bytes("1")));
    get(kv.put(key("watch"), bytes("2")));
    get(kv.delete(key("watch")));
    IO.println("watch: " + next(events) + ", " + next(events) + ", " + next(events));

    Lock lock = client.getLockClient();
    LockResponse held = get(lock.lock(key("lock"), get(leases.grant(60)).getID()));
    CompletableFuture<LockResponse> waiting = lock.lock(key("lock"), get(leases.grant(60)).getID());
    boolean waits = false;
    try {
      waiting.get(300, TimeUnit.MILLISECONDS);
    } catch (TimeoutException _) {
      waits = true;
    }
    IO.println("lock: the second client waits: " + waits);
    get(lock.unlock(held.getKey()));
    get(lock.unlock(get(waiting).getKey()));

    long left = Long.parseLong(arguments[1]) * 1000 - (System.nanoTime() - began) / 1_000_000;
    Thread.sleep(Math.max(0, left));
    get(kv.put(key("quiet"), bytes("1")));
    IO.println("idle: " + next(quiet).replace("PUT ", ""));
    System.exit(0);
  }
}
